//! The request on one stream: a head, data and trailers, in that order (RFC 9114, 4.1).

use bytes::Bytes;
use h3::error::Code;
use http::Method;
use http_head::{HeaderList, Token};
use http2_proto::{Config, Flaw, Request, Section, StreamError};

use crate::config::stream_window;
use crate::error::Violation;
use crate::frame::{FrameReader, Item};

const WRONG_LENGTH: Violation = Violation::malformed("the body differs from its content-length");

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Phase {
    #[default]
    Head,
    Body,
    AfterTrailers,
    Ended,
}

/// The receiving half of a request stream. It parses no further while it holds data.
#[derive(Debug, Default)]
pub(crate) struct Inbound {
    pub(crate) frames: FrameReader,
    /// Nothing follows the input of `frames`.
    pub(crate) has_fin: bool,
    pub(crate) request: Option<Request>,
    pub(crate) data: Option<Bytes>,
    pub(crate) trailers: Option<HeaderList>,
    phase: Phase,
    /// What is left of the declared length.
    remaining: Option<u64>,
    /// The decoded size of the head.
    head_bytes: usize,
}

impl Inbound {
    pub(crate) fn is_ended(&self) -> bool {
        self.phase == Phase::Ended
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_ended() && self.trailers.is_none()
    }

    /// Whether the request can be served. Some clients send the FIN of a request without a body in
    /// a later packet, and upstreams must not get a chunked body for that.
    pub(crate) fn has_request(&self) -> bool {
        self.request.as_ref().is_some_and(|request| {
            self.phase != Phase::Body
                || self.data.is_some()
                || !matches!(
                    request.method,
                    Method::GET | Method::HEAD | Method::DELETE | Method::OPTIONS
                )
                || request.headers.contains_key(Token::Expect)
                || request.content_length.is_some()
                || request.flaw.is_some()
        })
    }

    /// The memory that waits for more input.
    pub(crate) fn buffered(&self) -> usize {
        let is_head_waiting = self.request.is_some() && !self.has_request();
        self.frames.buffered() + if is_head_waiting { self.head_bytes } else { 0 }
    }

    /// The most that QUIC may hold for this stream because its reader is behind.
    pub(crate) fn unread_max(&self, config: &Config) -> u64 {
        if self.data.is_none() || self.has_fin {
            return 0;
        }
        let window = u64::from(stream_window(config));
        self.remaining.unwrap_or(window).min(window)
    }

    /// Parses the input, and returns whether it needs more.
    pub(crate) fn parse(&mut self, config: &Config) -> Result<bool, Violation> {
        while self.data.is_none() && !self.is_ended() {
            match (self.frames.next(config.list_bytes_max())?, self.phase) {
                (None, _) if self.has_fin => self.end()?,
                (None, _) => return Ok(true),
                (Some(Item::Unknown), _) => {}
                (Some(Item::Headers(section)), Phase::Head) => self.read_head(section, config)?,
                (Some(Item::Headers(section)), Phase::Body) => {
                    self.read_trailers(section, config)?
                }
                (Some(Item::Data(data)), Phase::Body) => {
                    if let Some(remaining) = &mut self.remaining {
                        *remaining = remaining
                            .checked_sub(data.len() as u64)
                            .ok_or(WRONG_LENGTH)?;
                    }
                    self.data = Some(data).filter(|data| !data.is_empty());
                }
                _ => return Err(Violation::UNEXPECTED_FRAME),
            }
        }
        Ok(false)
    }

    fn read_head(&mut self, section: Option<Bytes>, config: &Config) -> Result<(), Violation> {
        let request = match section {
            Some(section) => {
                let section = decode(&section, config)?;
                self.head_bytes = section.size;
                let request = section.into_request();
                request.ok_or(Violation::malformed("the request head is malformed"))?
            }
            None => Request {
                flaw: Some(Flaw::TooLarge),
                ..Request::default()
            },
        };
        (self.remaining, self.phase) = (request.content_length, Phase::Body);
        self.request = Some(request);
        Ok(())
    }

    fn read_trailers(&mut self, section: Option<Bytes>, config: &Config) -> Result<(), Violation> {
        let section = section.map(|it| decode(&it, config)).transpose()?;
        self.trailers = match section.map(|it| it.into_trailers(config.head_bytes_max)) {
            Some(Ok(trailers)) => Some(trailers),
            Some(Err(StreamError::Violation(cause))) => return Err(Violation::malformed(cause)),
            _ => return Err(Violation::malformed("the trailers are too large")),
        };
        self.phase = Phase::AfterTrailers;
        Ok(())
    }

    fn end(&mut self) -> Result<(), Violation> {
        if !self.frames.is_between_frames() {
            return Err(Violation::new(Code::H3_FRAME_ERROR, "a frame is truncated"));
        }
        if self.phase == Phase::Head {
            return Err(Violation::new(
                Code::H3_REQUEST_INCOMPLETE,
                "the request has no head",
            ));
        }
        if self.remaining.is_some_and(|remaining| remaining > 0) {
            return Err(WRONG_LENGTH);
        }
        self.phase = Phase::Ended;
        Ok(())
    }
}

fn decode(section: &[u8], config: &Config) -> Result<Section, Violation> {
    let invalid = Violation::new(
        Code::QPACK_DECOMPRESSION_FAILED,
        "a field section cannot be decoded",
    );
    Section::from_qpack(section, config).ok_or(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_head(method: Method) -> Inbound {
        Inbound {
            request: Some(Request {
                method,
                ..Request::default()
            }),
            phase: Phase::Body,
            ..Inbound::default()
        }
    }

    #[test]
    fn a_method_that_rarely_has_a_body_waits_for_the_fin() {
        assert!(after_head(Method::POST).has_request());
        for method in [Method::GET, Method::HEAD, Method::DELETE, Method::OPTIONS] {
            let mut inbound = after_head(method);
            assert!(!inbound.has_request());
            inbound.end().unwrap();
            assert!(inbound.has_request());
        }
    }

    #[test]
    fn a_request_with_expect_does_not_wait() {
        let mut inbound = after_head(Method::DELETE);
        let headers = &mut inbound.request.as_mut().unwrap().headers;
        headers.insert(Token::Expect, "100-continue");
        assert!(inbound.has_request());
    }
}
