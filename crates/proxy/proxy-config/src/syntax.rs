//! YAML and JSON input: parsing into a tree with source positions, and decoding into typed values.

pub(crate) mod decode;
pub(crate) mod documents;
pub(crate) mod env_file;
pub(crate) mod locate;
pub(crate) mod root_cause;
pub(crate) mod tree;
