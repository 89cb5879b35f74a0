//! The pure parts of `skein explain`, `skein graph` and `skein authz suggest`.

pub(crate) mod explain;
pub(crate) mod graph;
pub(crate) mod suggest;
