//! The HTTP/1.1 codec: heads, framing and bodies (RFC 9112).
//!
//! It is strict wherever lenient parsing could let two parties disagree about a message. `httparse`
//! tokenizes and `http` validates names and values; framing and chunks are implemented here. Only
//! `io` touches a socket.

pub(crate) mod body;
pub(crate) mod case;
pub(crate) mod framing;
pub(crate) mod head;
pub(crate) mod io;
pub(crate) mod trailers;

pub(crate) use crate::protocol::lookalikes::{is_proxy_controlled, remove_lookalikes};
pub(crate) use body::{BodyDecoder, BodyError, Step, write_chunk_end, write_chunk_start};
pub(crate) use case::restore_case;
pub(crate) use framing::{
    Framing, connection_tokens, is_valid_length, keep_alive_timeout, request_framing,
    response_framing, tokens_except_keep_alive, wants_close, wants_keep_alive,
};
pub(crate) use head::{
    FIELDS_MAX, HeadError, HeadLimits, LineEnds, RequestHead, ResponseHead, check_target,
    parse_request, parse_response, take_head,
};
pub(crate) use trailers::{MessageKind, without_forbidden, write_trailers};

#[cfg(test)]
mod tests;
