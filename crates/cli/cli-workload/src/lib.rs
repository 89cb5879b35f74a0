//! Commands that run beside an application: `run`, `docker`, `lock` and `register`.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod docker;
pub mod lock;
pub mod register;
pub mod run;
