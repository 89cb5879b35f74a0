//! Loading of certificates, keys and CA bundles from PEM: parsing, validation and hot reload.

pub(crate) mod leaf;
pub(crate) mod material;
pub(crate) mod names;
pub(crate) mod pem_blocks;
pub(crate) mod pem_contents;
pub(crate) mod reload;
