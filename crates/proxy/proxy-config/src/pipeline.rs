//! The stages from text to the config that a node runs.
//!
//! 1. `parse` turns text or a stored value into a resource and validates it on its own.
//! 2. `set` holds the resources of one store revision.
//! 3. `link` validates the resources against each other and compiles them.
//! 4. `compile` selects the part that one node runs.
//!
//! `since` gates new fields on the version of the mesh, and `schema` generates the JSON Schema.
//! `selection` extracts the resources that an agent receives. `indexed` lends the indexes of
//! linking to the analyses of a change.

pub(crate) mod clusters;
pub(crate) mod compile;
pub(crate) mod confinement;
pub(crate) mod diff;
mod edge;
mod fault_starts;
pub(crate) mod filters;
pub(crate) mod indexed;
pub(crate) mod link;
pub(crate) mod parse;
pub(crate) mod schema;
pub(crate) mod selection;
pub(crate) mod services;
pub(crate) mod set;
pub(crate) mod since;
mod teams;
mod upstreams;
