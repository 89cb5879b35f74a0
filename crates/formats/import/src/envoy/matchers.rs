//! Envoy's conditions on requests, as routes, RBAC policies and JWT rules use them.
//!
//! They are read into a Boolean [`Expr`](expr::Expr), which is then rewritten as alternatives that
//! Skein's routes and rules can express.

pub(super) mod conditions;
pub(super) mod expr;
pub(super) mod header;
pub(super) mod path;
pub(super) mod route_match;
pub(super) mod spelling;
pub(super) mod text;
pub(super) mod uri_template;
