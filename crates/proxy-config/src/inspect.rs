//! Read-only views of a compiled config: `skein explain` and `skein graph`.

pub(crate) mod explain;
pub(crate) mod graph;
