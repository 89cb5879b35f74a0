//! Commands that run beside an application: `run`, `docker`, `forward`, `lock` and `register`.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod docker;
pub mod forward;
pub mod lock;
pub mod register;
pub mod run;
