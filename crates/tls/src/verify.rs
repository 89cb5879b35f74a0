//! Certificate verifiers: by trusted CA and subject alternative name, or by pinned fingerprint.

pub(crate) mod ca;
pub(crate) mod pinned;
