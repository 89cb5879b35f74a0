//! The receiving half of a stream: the order of a message's parts, and those not yet read.

use std::collections::VecDeque;
use std::mem;

use bytes::Bytes;
use http::{Method, StatusCode};
use http_head::HeaderList;

use super::wakeup::Wakeup;
use crate::error::StreamError;
use crate::growth::Meter;
use crate::message::Response;
use crate::section::Section;
use crate::window::ReceiveWindow;

/// Unread data is joined into pieces of up to this size, so that short frames take no more memory
/// than they have bytes, and the window is released gradually.
const PIECE_BYTES: usize = 64 * 1024;
/// Interim responses beyond this total are dropped. Flow control does not apply to them.
const INTERIM_BYTES_MAX: usize = 256 * 1024;

/// What the peer may send next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Expected {
    /// The response to a request with this method.
    Response(Method),
    /// DATA or trailers, with the number of bytes that remain if a length was declared.
    Body(Option<u64>),
    Nothing,
}

/// What a stream has received.
#[derive(Debug)]
pub(crate) struct Inbound {
    expected: Expected,
    /// The head had END_STREAM.
    pub(crate) ended_with_head: bool,
    pub(super) window: ReceiveWindow,
    /// Received data that still counts against the windows.
    pub(super) unreleased: usize,
    /// What the window has borrowed from the budget.
    pub(super) loan: usize,
    /// Only a long body has one.
    pub(super) meter: Option<Box<Meter>>,
    /// Received data that the meter has not counted yet.
    pub(super) unmeasured: usize,
    response: Option<Response>,
    piece: Vec<u8>,
    rare: Option<Box<RareParts>>,
    pub(crate) wakeup: Wakeup,
}

/// What few streams receive. It is boxed, because a stream is moved when it opens and closes.
#[derive(Debug, Default)]
struct RareParts {
    interim: VecDeque<Response>,
    interim_bytes: usize,
    /// Full pieces, oldest first. `piece` follows them.
    pieces: VecDeque<Vec<u8>>,
    trailers: Option<HeaderList>,
}

impl Inbound {
    pub(super) fn new(expected: Expected, window: u32) -> Self {
        Self {
            ended_with_head: expected == Expected::Nothing,
            expected,
            window: ReceiveWindow::new(window),
            unreleased: 0,
            loan: 0,
            meter: None,
            unmeasured: 0,
            response: None,
            piece: Vec::new(),
            rare: None,
            wakeup: Wakeup::default(),
        }
    }

    /// Whether the peer has ended the stream.
    pub(crate) fn is_ended(&self) -> bool {
        matches!(self.expected, Expected::Nothing)
    }

    /// The bytes that have yet to arrive, if a length was declared.
    pub(super) fn remaining_length(&self) -> Option<usize> {
        match self.expected {
            Expected::Body(Some(length)) => Some(length.try_into().unwrap_or(usize::MAX)),
            _ => None,
        }
    }

    /// Whether the stream has ended, and all its data and trailers have been taken.
    #[inline]
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_ended()
            && self.piece.is_empty()
            && self.rare.as_ref().is_none_or(|it| it.trailers.is_none())
    }

    #[inline]
    pub(crate) fn take_response(&mut self) -> Option<Response> {
        self.rare
            .as_mut()
            .and_then(|it| it.interim.pop_front())
            .or_else(|| self.response.take())
    }

    #[inline]
    pub(crate) fn take_trailers(&mut self) -> Option<HeaderList> {
        self.rare.as_mut()?.trailers.take()
    }

    #[inline]
    pub(crate) fn take_data(&mut self) -> Option<Bytes> {
        let piece = self.rare.as_mut().and_then(|it| it.pieces.pop_front());
        let piece = piece.unwrap_or_else(|| mem::take(&mut self.piece));
        (!piece.is_empty()).then(|| piece.into())
    }

    /// Takes in a response head or trailers.
    pub(super) fn on_section(
        &mut self,
        section: Section,
        end_stream: bool,
        trailer_bytes_max: usize,
    ) -> Result<(), StreamError> {
        self.wakeup.wake();
        let Expected::Response(method) = &self.expected else {
            if !end_stream {
                return Err(StreamError::Violation("the trailers do not end the stream"));
            }
            let trailers = section.into_trailers(trailer_bytes_max)?;
            self.end()?;
            self.rare.get_or_insert_default().trailers = Some(trailers);
            return Ok(());
        };
        let size = section.size;
        let response = section.into_response()?;
        if response.status.is_informational() {
            if end_stream {
                return Err(StreamError::Violation(
                    "an interim response ends the stream",
                ));
            }
            let rare = self.rare.get_or_insert_default();
            rare.interim_bytes = rare.interim_bytes.saturating_add(size);
            if rare.interim_bytes <= INTERIM_BYTES_MAX {
                // A copy has no spare capacity.
                let headers = response.headers.clone();
                rare.interim.push_back(Response {
                    headers,
                    ..response
                });
            }
            return Ok(());
        }
        self.expected = Expected::Body(body_length(method, &response));
        if end_stream {
            self.end()?;
        }
        self.ended_with_head = end_stream;
        self.response = Some(response);
        Ok(())
    }

    pub(super) fn on_data(&mut self, data: &[u8], end_stream: bool) -> Result<(), StreamError> {
        let Expected::Body(remaining) = &mut self.expected else {
            return Err(StreamError::Violation("DATA precedes the response head"));
        };
        if let Some(remaining) = remaining {
            *remaining = remaining
                .checked_sub(data.len() as u64)
                .ok_or(WRONG_LENGTH)?;
        }
        if end_stream {
            self.end()?;
        }
        if self.piece.len() + data.len() > PIECE_BYTES {
            self.piece.shrink_to_fit();
            self.rare
                .get_or_insert_default()
                .pieces
                .push_back(mem::take(&mut self.piece));
        }
        self.piece.extend_from_slice(data);
        self.wakeup.wake();
        Ok(())
    }

    fn end(&mut self) -> Result<(), StreamError> {
        if let Expected::Body(Some(1..)) = self.expected {
            return Err(WRONG_LENGTH);
        }
        self.expected = Expected::Nothing;
        Ok(())
    }

    /// Frees data that no reader will take.
    pub(super) fn discard(&mut self) {
        self.rare = None;
        self.piece = Vec::new();
    }
}

const WRONG_LENGTH: StreamError = StreamError::Violation("the body contradicts its content-length");

/// The length that the body of a final response must have, if it is known (RFC 9110, 6.4.1).
fn body_length(method: &Method, response: &Response) -> Option<u64> {
    match (method, response.status) {
        (&Method::CONNECT, status) if status.is_success() => None,
        (&Method::HEAD, _) | (_, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED) => None,
        _ => response.content_length,
    }
}
