//! Validation and encryption of Secrets, and the data keys that encrypt them.

pub mod data_keys;
pub mod envelope;
pub mod missing;
pub mod seal;
pub mod values;
