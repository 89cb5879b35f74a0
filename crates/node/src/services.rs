//! The service mesh on this node: its instances, their certificates, and their callers.

pub(crate) mod certificates;
pub(crate) mod permission;
pub(crate) mod servers;
