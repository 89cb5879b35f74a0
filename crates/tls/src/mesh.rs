//! TLS with the certificates of a mesh's built-in CA, which name their holder by a SPIFFE id.

pub(crate) mod chain;
pub(crate) mod credentials;
pub(crate) mod peer;
pub(crate) mod verifier;

#[cfg(test)]
mod tests;
