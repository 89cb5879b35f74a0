//! Status, metrics, events and the views of the dashboard and the CLI.

pub(crate) mod checkup;
pub(crate) mod events;
pub(crate) mod status;
pub(crate) mod views;
pub(crate) mod vitals;
