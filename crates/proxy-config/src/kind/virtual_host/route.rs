//! One route of a virtual host.

pub(crate) mod action;
pub(crate) mod mirror;
