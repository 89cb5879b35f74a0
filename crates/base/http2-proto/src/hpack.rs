//! Header compression (RFC 7541), and its variant for HTTP/3.

mod decoder;
mod encoder;
mod field;
mod huffman;
mod integer;
pub(crate) mod qpack;
mod table;

pub(crate) use decoder::Decoder;
pub(crate) use encoder::Encoder;
pub use encoder::FieldWriter;
pub(crate) use field::{Defect, Field, Kind, Pseudo};

#[cfg(test)]
mod tests;
