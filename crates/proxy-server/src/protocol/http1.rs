//! The HTTP/1.1 codec of the request path: heads, framing and bodies.
//!
//! Owns what bytes mean (RFC 9112, strict where a lenient reading could let two parties disagree).
//! The tokenizer is `httparse`, names and values are checked by `http`; framing and chunks are
//! ours. Never does I/O, never routes, never decides about retries.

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
