//! Unidirectional streams: the control streams of both sides, and the client's QPACK streams
//! (RFC 9114, 6.2).

use std::collections::BTreeMap;
use std::mem;

use bytes::Bytes;
use h3::error::Code;
use h3::proto::coding::Encode;
use h3::proto::frame::{Frame, SettingId, Settings};
use h3::proto::stream::StreamType;
use h3::proto::varint::VarInt;
use http2_proto::Config;
use quinn_proto::StreamId;

use crate::error::Violation;
use crate::frame::{FrameReader, Item};

/// A GOAWAY with this id rejects no request that is in flight (RFC 9114, 5.2).
pub(crate) const REQUEST_ID_MAX: u64 = (1 << 62) - 4;
/// The only valid encoder instruction without a dynamic table (RFC 9204, 4.3.1).
const SET_CAPACITY_TO_ZERO: u8 = 0x20;

/// Appends the start of the server's control stream.
pub(crate) fn write_settings(out: &mut Vec<u8>, config: &Config) {
    let mut settings = Settings::default();
    for (id, value) in [
        (
            SettingId::MAX_HEADER_LIST_SIZE,
            config.list_bytes_max() as u64,
        ),
        (SettingId::ENABLE_CONNECT_PROTOCOL, 1),
    ] {
        settings
            .insert(id, value)
            .expect("the settings are few and distinct");
    }
    StreamType::CONTROL.encode(out);
    Frame::<Bytes>::Settings(settings).encode(out);
}

pub(crate) fn write_goaway(out: &mut Vec<u8>, first_rejected: u64) {
    Frame::<Bytes>::Goaway(VarInt::from_u64(first_rejected).unwrap_or(VarInt::MAX)).encode(out);
}

/// The client's unidirectional streams. QUIC limits their number.
#[derive(Debug, Default)]
pub(crate) struct ControlStreams {
    streams: BTreeMap<StreamId, FrameReader>,
    /// The type of each critical stream.
    types: BTreeMap<StreamId, StreamType>,
    has_settings: bool,
}

impl ControlStreams {
    /// Returns false if the stream has an unknown type, and must not be read again.
    pub(crate) fn receive(&mut self, id: StreamId, input: Bytes) -> Result<bool, Violation> {
        let frames = self.streams.entry(id).or_default();
        frames.input = input;
        if !self.types.contains_key(&id) {
            let Some([kind]) = frames.integers() else {
                return Ok(true);
            };
            let kind = StreamType::from_value(kind);
            if kind == StreamType::PUSH || self.types.values().any(|known| *known == kind) {
                let cause = "a stream type is repeated or not allowed";
                return Err(Violation::new(Code::H3_STREAM_CREATION_ERROR, cause));
            }
            if kind.value() > StreamType::DECODER.value() {
                return self.close(id).map(|()| false);
            }
            self.types.insert(id, kind);
        }
        if self.types[&id] != StreamType::CONTROL {
            let input = mem::take(&mut frames.input);
            let is_encoder = self.types[&id] == StreamType::ENCODER;
            if is_encoder && input.iter().any(|byte| *byte != SET_CAPACITY_TO_ZERO) {
                let cause = "the dynamic table is disabled";
                return Err(Violation::new(Code::QPACK_ENCODER_STREAM_ERROR, cause));
            }
        }
        while let Some(item) = frames.next(0)? {
            check_frame(&item, !mem::replace(&mut self.has_settings, true))?;
        }
        Ok(true)
    }

    pub(crate) fn close(&mut self, id: StreamId) -> Result<(), Violation> {
        self.streams.remove(&id);
        match self.types.contains_key(&id) {
            true => Err(Violation::CLOSED_CRITICAL_STREAM),
            false => Ok(()),
        }
    }
}

/// No frame needs an action, because the server neither pushes nor uses a dynamic table.
fn check_frame(item: &Item, is_first: bool) -> Result<(), Violation> {
    let frame = match item {
        Item::Control(frame) => Some(&**frame),
        _ => None,
    };
    match frame {
        Some(Frame::Settings(_)) if is_first => Ok(()),
        _ if is_first => Err(Violation::new(
            Code::H3_MISSING_SETTINGS,
            "the settings are missing",
        )),
        Some(Frame::Goaway(_) | Frame::MaxPushId(_)) => Ok(()),
        Some(Frame::CancelPush(_)) => Err(Violation::new(Code::H3_ID_ERROR, "nothing was pushed")),
        None if matches!(item, Item::Unknown) => Ok(()),
        _ => Err(Violation::UNEXPECTED_FRAME),
    }
}
