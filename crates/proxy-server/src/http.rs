//! The reverse proxy: from a client's connection to an upstream's and back.
//!
//! Owns what a proxy does to a message and when it tries again. The bytes of HTTP are `http1`'s,
//! the choice of an endpoint is `upstream`'s.

pub(crate) mod filter;
pub(crate) mod forward;
pub(crate) mod pipeline;
pub(crate) mod reply;
pub(crate) mod request;
pub(crate) mod route;

pub(crate) use crate::downstream::http1::serve;
#[cfg(any(test, fuzzing))]
pub(crate) use crate::downstream::http2::fuzz::{requests, responses};
pub(crate) use crate::downstream::overload::OverloadPermit;
pub(crate) use forward::affinity::address_key;
#[cfg(any(test, fuzzing))]
pub(crate) use forward::affinity::check_client_identity;
pub(crate) use forward::explain::explain_hash_key;
#[cfg(any(test, fuzzing))]
pub(crate) use request::target::check_target_round_trip;
