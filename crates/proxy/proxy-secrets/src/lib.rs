//! Checking and opening Secrets, for the proxy, the node and the command line alike.

mod check;
mod open;

pub use check::{certificate_names, secret_warning, validate_opened, validate_secret};
pub use open::{PlaintextKeys, PrivateKeys, SecretOpener};
