//! The HTTP/1.1 codec: heads, framing and bodies (RFC 9112).
//!
//! It is strict wherever lenient parsing could let two parties disagree about a message.
//! `http-head` parses the lines of a head; framing and chunks are implemented here. Only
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
pub(crate) use head::{HeadLimits, parse_request, parse_request_within, receive_head, take_head};
pub(crate) use http_head::LineEnds;
pub(crate) use response::{write_head_end, write_status_line};
#[cfg(any(test, fuzzing))]
pub(crate) use {
    body::{BodyDecoder, write_chunk_end, write_chunk_start},
    framing::response_framing,
    head::parse_response,
    trailers::write_trailers,
};
