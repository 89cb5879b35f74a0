//! Stored logins and their renewal, shared with the `skein` command. Not part of the public API.

mod contexts;
mod error;
mod renewal;

pub use contexts::{ContextName, Contexts, context_from_environment};
pub use error::IdentityError;
pub use renewal::Identity;
pub(crate) use renewal::Refreshes;
