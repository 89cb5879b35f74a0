//! Commands that show the state of the mesh.

pub(crate) mod doctor;
pub(crate) mod endpoints;
pub(crate) mod errors;
pub(crate) mod events;
pub(crate) mod explain;
mod figures;
pub(crate) mod graph;
pub(crate) mod peers;
pub(crate) mod services;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod ui;
pub(crate) mod views;
pub(crate) mod xds;
