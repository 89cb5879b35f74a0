//! Commands that show the state of the mesh.

pub(crate) mod explain;
pub(crate) mod graph;
pub(crate) mod peers;
pub(crate) mod status;
