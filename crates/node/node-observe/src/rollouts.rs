//! Running roll-outs. The decisions are made in the `rollout` crate, and stored by `staging`.
//!
//! On the leader, the `driver` passes what the `observer` sees to the state machine and stores each
//! step. On every server, the `service` reports roll-outs and takes the commands of operators.
//! Every staged node runs its own `checks` of the change.

pub mod checks;
pub mod driver;
mod instances;
mod observer;
pub mod service;
mod traffic;
