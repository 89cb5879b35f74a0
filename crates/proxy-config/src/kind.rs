//! The resource kinds.

pub(crate) mod cluster;
pub(crate) mod defaults;
pub(crate) mod listener;
pub(crate) mod secret;
pub(crate) mod virtual_host;
