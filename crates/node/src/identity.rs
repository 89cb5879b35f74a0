//! The built-in CA at run time: this node's own credentials, and the rotation of the mesh's keys.

pub(crate) mod ca_state;
pub(crate) mod keeper;
pub(crate) mod key_rotation;
pub(crate) mod local;
mod metrics;
