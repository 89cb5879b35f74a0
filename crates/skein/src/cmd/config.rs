//! Commands that manage config resources.

pub(crate) mod apply;
pub(crate) mod changes;
pub(crate) mod documents;
pub(crate) mod manifest;
pub(crate) mod resources;
mod selector;
pub(crate) mod validate;
pub(crate) mod wait;
