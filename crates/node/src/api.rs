//! The services on the client, peer and admin ports.

pub(crate) mod admin_pages;
pub(crate) mod control;
pub(crate) mod ports;
mod readiness;
