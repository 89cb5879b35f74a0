//! Splits a stream into frames, in bounded memory (RFC 9114, 7).
//!
//! `h3` decodes a frame only once all of it is buffered, whatever its type and length. This reader
//! checks both first: it passes data through, skips unknown frames, and limits the others.

use std::mem;

use bytes::{Buf, Bytes};
use h3::error::Code;
use h3::proto::frame::{Frame, FrameError, PayloadLen};
use h3::proto::varint::{BufExt, BufMutExt};

use crate::error::Violation;

pub(crate) const DATA: u64 = 0;
pub(crate) const HEADERS: u64 = 1;
/// Two variable-length integers.
pub(crate) const HEADER_BYTES_MAX: usize = 16;
pub(crate) const CONTROL_BYTES_MAX: usize = 1024;

/// What a stream has next.
#[derive(Debug)]
pub(crate) enum Item {
    /// A part of a DATA frame. It is empty only if the frame is.
    Data(Bytes),
    /// A field section; `None` if it is skipped because of its size.
    Headers(Option<Bytes>),
    Control(Box<Frame<PayloadLen>>),
    /// A frame of an unknown type, which is skipped.
    Unknown,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Position {
    #[default]
    Header,
    /// With the remaining length.
    Data(u64),
    Skip(u64),
    Payload {
        kind: u64,
        length: usize,
    },
}

/// The frames of one stream.
#[derive(Debug, Default)]
pub(crate) struct FrameReader {
    /// Replace it when [`Self::next`] returns `None`.
    pub(crate) input: Bytes,
    /// The start of a frame's header or payload.
    partial: Vec<u8>,
    position: Position,
}

impl FrameReader {
    pub(crate) fn buffered(&self) -> usize {
        self.partial.len()
    }

    pub(crate) fn is_between_frames(&self) -> bool {
        self.position == Position::Header && self.partial.is_empty()
    }

    /// `None` when the input is used up.
    pub(crate) fn next(&mut self, section_bytes_max: usize) -> Result<Option<Item>, Violation> {
        loop {
            match self.position {
                Position::Data(0) | Position::Skip(0) => self.position = Position::Header,
                Position::Payload { kind, length } => {
                    return self.payload(length).map(|it| decode(kind, it)).transpose();
                }
                _ if self.input.is_empty() => return Ok(None),
                Position::Data(remaining) => {
                    let data = self.take(remaining);
                    self.position = Position::Data(remaining - data.len() as u64);
                    return Ok(Some(Item::Data(data)));
                }
                Position::Skip(remaining) => {
                    self.position = Position::Skip(remaining - self.take(remaining).len() as u64);
                }
                Position::Header => {
                    if let Some([kind, length]) = self.integers()
                        && let Some(item) = self.start(kind, length, section_bytes_max)?
                    {
                        return Ok(Some(item));
                    }
                }
            }
        }
    }

    /// Removes `N` variable-length integers, once they are complete.
    pub(crate) fn integers<const N: usize>(&mut self) -> Option<[u64; N]> {
        let mut bytes = self.partial.as_slice().chain(&self.input[..]);
        let values = [(); N].map(|()| bytes.get_var().ok());
        let used = self.input.len() - bytes.last_ref().len();
        if values.contains(&None) {
            self.partial.extend_from_slice(&mem::take(&mut self.input));
            return None;
        }
        self.input.advance(used);
        self.partial.clear();
        Some(values.map(Option::unwrap_or_default))
    }

    fn start(&mut self, kind: u64, length: u64, max: usize) -> Result<Option<Item>, Violation> {
        let payload = Position::Payload {
            kind,
            length: length as usize,
        };
        let (position, item) = match kind {
            DATA => (
                Position::Data(length),
                (length == 0).then(|| Item::Data(Bytes::new())),
            ),
            HEADERS if length <= max as u64 => (payload, None),
            HEADERS => (Position::Skip(length), Some(Item::Headers(None))),
            // The other types that RFC 9114 defines or forbids.
            2..=9 | 0xd if length <= CONTROL_BYTES_MAX as u64 => (payload, None),
            2..=9 | 0xd => {
                return Err(Violation::new(
                    Code::H3_EXCESSIVE_LOAD,
                    "a control frame is too large",
                ));
            }
            _ => (Position::Skip(length), Some(Item::Unknown)),
        };
        self.position = position;
        Ok(item)
    }

    fn take(&mut self, max: u64) -> Bytes {
        match max >= self.input.len() as u64 {
            true => mem::take(&mut self.input),
            false => self.input.split_to(max as usize),
        }
    }

    fn payload(&mut self, length: usize) -> Option<Bytes> {
        let mut payload = self.take((length - self.partial.len()) as u64);
        if payload.len() < length {
            self.partial.extend_from_slice(&payload);
            if self.partial.len() < length {
                return None;
            }
            payload = mem::take(&mut self.partial).into();
        }
        self.position = Position::Header;
        Some(payload)
    }
}

fn decode(kind: u64, payload: Bytes) -> Result<Item, Violation> {
    if kind == HEADERS {
        return Ok(Item::Headers(Some(payload)));
    }
    let mut header = Vec::new();
    write_header(&mut header, kind, payload.len());
    let mut bytes = header.as_slice().chain(payload);
    match Frame::decode(&mut bytes) {
        Ok(frame) if !bytes.has_remaining() => Ok(Item::Control(Box::new(frame))),
        Err(FrameError::UnsupportedFrame(_)) => Err(Violation::UNEXPECTED_FRAME),
        Err(FrameError::Settings(_)) => Err(Violation::new(
            Code::H3_SETTINGS_ERROR,
            "the settings are invalid",
        )),
        _ => Err(Violation::new(Code::H3_FRAME_ERROR, "a frame is malformed")),
    }
}

pub(crate) fn write_header(out: &mut Vec<u8>, kind: u64, length: usize) {
    out.write_var(kind);
    out.write_var(length as u64);
}
