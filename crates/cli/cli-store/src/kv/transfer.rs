//! `skein kv export` and `skein kv import`.

pub(super) mod export;
pub(super) mod file;
pub(super) mod import;
mod writer;
