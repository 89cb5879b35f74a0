//! The pure parts of `skein explain`, `skein graph` and `skein authz suggest`, and the warnings of
//! `skein apply`.

pub(crate) mod explain;
pub(crate) mod graph;
pub(crate) mod mismatches;
pub(crate) mod suggest;
