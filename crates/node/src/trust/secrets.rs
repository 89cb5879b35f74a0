//! Validation and encryption of Secrets, and the data keys that encrypt them.

pub(crate) mod data_keys;
pub(crate) mod envelope;
pub(crate) mod missing;
pub(crate) mod names;
pub(crate) mod seal;
pub(crate) mod values;
