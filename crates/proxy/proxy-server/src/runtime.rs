//! Starts the workers, applies config to them and exports their metrics.
//!
//! [`server`] and [`listener_plan`] run on the control plane's runtime. [`worker`] and
//! [`listeners`] run on each worker thread. The two sides communicate through [`command`].

pub(crate) mod change_checks;
mod command;
mod dual_stack;
mod http3;
pub(crate) mod listener_plan;
mod listeners;
pub(crate) mod liveness;
pub(crate) mod metrics;
pub(crate) mod options;
mod secret_headers;
pub(crate) mod server;
pub(crate) mod service_listeners;
mod service_sockets;
mod shutdown;
#[cfg(debug_assertions)]
mod test_faults;
mod worker;
