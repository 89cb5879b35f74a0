//! The reverse proxy: from a client's connection to an upstream's and back.
//!
//! Owns what a proxy does to a message and when it tries again. The bytes of HTTP are `http1`'s,
//! the choice of an endpoint is `upstream`'s.

mod affinity;
mod answer;
mod attempt;
mod believed;
mod connection;
mod connection_auth;
mod edits;
mod ends;
mod exchange;
mod fields;
mod flow;
mod foreseen;
mod forwarded;
mod grpc;
mod headers;
mod hedge;
mod http2;
mod job;
mod linger;
mod mirror;
mod overload;
mod own;
mod record;
mod relay;
mod retries;
mod retry;
mod reuse;
mod routed;
mod target;
mod upgrade;
mod upload;

pub(crate) use affinity::address_key;
pub(crate) use connection::serve;
pub(crate) use foreseen::foreseen_key;
pub(crate) use overload::Told;
#[cfg(any(test, fuzzing))]
pub(crate) use {
    affinity::is_known_by, http2::fuzz::answers, http2::fuzz::requests, target::reads_again,
};
