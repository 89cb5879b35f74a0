//! HTTP/2 for downstream and upstream connections, on top of the `h2` crate.
//!
//! `h2` implements the protocol. Some of its limits count over a connection's lifetime and so close
//! healthy connections, and it does not report everything that a proxy must time or count. A guard
//! therefore watches the frames on the wire and bounds their memory. It never decodes HPACK and
//! never writes a frame.

mod body_writer;
mod fields;
mod frames;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod guard;
pub(crate) mod head;
pub(crate) mod io;
pub(crate) mod keepalive;
mod observer;
mod opener;
pub(crate) mod preface;
mod token_bucket;
pub(crate) mod tunnel;

pub(crate) use fields::decoder_limit;
pub(crate) use guard::inbox::Body;
pub(crate) use guard::{DATA_FRAME_BUDGET, ERROR_RESETS_MAX, Guard, Guarded};
pub(crate) use observer::{Rejection, Role};
pub(crate) use opener::{ResponseLimits, StreamOpener};
pub(crate) use token_bucket::TokenBucket;

/// The first bytes that a client sends (RFC 9113, 3.4).
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
