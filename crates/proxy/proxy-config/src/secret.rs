//! The values of Secrets, and the references to them in other resources.
//!
//! This module only re-exports.

pub use crate::policy::headers::secret::{HeaderSecretSpec, OrSecret, SecretHeader};
pub use crate::value::env_file::{EnvFile, parse_env_file};
pub use crate::value::secret::{
    KEY_REMEDY, SECRET_BYTES_MAX, SecretValue, SecretValueRef, SecretValueSource, is_valid_key,
    trim_value,
};
