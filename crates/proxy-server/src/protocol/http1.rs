//! The HTTP/1.1 codec: heads, framing and bodies (RFC 9112).
//!
//! It is strict wherever lenient parsing could let two parties disagree about a message. `httparse`
//! tokenizes and `http` validates names and values; framing and chunks are implemented here. Only
//! `io` touches a socket.

mod body;
mod case;
mod framing;
mod half_close;
mod head;
pub(crate) mod io;
mod repair;
mod response;
#[cfg(test)]
mod tests;
mod trailers;

pub(crate) use case::restore_case;
pub(crate) use framing::request_framing;
pub(crate) use head::{
    HeadLimits, LineEnds, find_head, parse_request, parse_request_within, take_head,
};
pub(crate) use response::{write_head_end, write_status_line};
#[cfg(any(test, fuzzing))]
pub(crate) use {
    body::{BodyDecoder, write_chunk_end, write_chunk_start},
    framing::response_framing,
    head::parse_response,
    trailers::write_trailers,
};
