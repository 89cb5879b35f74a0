//! gRPC's message framing: a compression flag, a four-byte length, and the message.

use bytes::{BufMut, Bytes, BytesMut};
use http_body::Body as _;
use http_body_util::BodyExt;
use prost::Message;
use tonic::Status;
use tonic::body::Body;

/// The size of the flag and the length together.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Like [`Body::new`], but without the layer that converts errors, which copies every frame.
#[inline]
pub(crate) fn boxed(
    body: impl http_body::Body<Data = Bytes, Error = Status> + Send + 'static,
) -> Body {
    Body::new(body.boxed_unsync())
}

/// Reads the single message of a body, of at most `limit` bytes, with its prefix.
pub(crate) async fn read_framed_message(mut body: Body, limit: usize) -> Result<Bytes, Status> {
    // The message nearly always arrives in one frame, which is then used without a copy.
    let mut first = Bytes::new();
    let mut all = BytesMut::new();
    let mut length = None;
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame?.into_data() else {
            continue;
        };
        if first.is_empty() && all.is_empty() {
            first = data;
        } else {
            if all.is_empty() {
                all.reserve(length.map_or(0, |length| PREFIX_BYTES + length));
                all.extend_from_slice(&first);
            }
            all.extend_from_slice(&data);
        }
        let received: &[u8] = if all.is_empty() { &first } else { &all };
        length = message_length(received, limit)?;
        if length.is_some_and(|length| received.len() > PREFIX_BYTES + length) {
            return Err(Status::internal(
                "skein: received more than one message for a unary request",
            ));
        }
        if body.is_end_stream() {
            break;
        }
    }
    let bytes = if all.is_empty() { first } else { all.freeze() };
    match length {
        Some(length) if bytes.len() == PREFIX_BYTES + length => Ok(bytes),
        None if bytes.is_empty() => Err(Status::internal("Missing request message.")),
        _ => Err(Status::internal("Unexpected EOF decoding stream.")),
    }
}

/// The length of the message at the start of `bytes`; `None` until its prefix is complete.
fn message_length(bytes: &[u8], limit: usize) -> Result<Option<usize>, Status> {
    let Some(&[flag, a, b, c, d]) = bytes.first_chunk::<PREFIX_BYTES>() else {
        return Ok(None);
    };
    if flag != 0 {
        return Err(Status::internal(
            "grpc: compressed flag set with identity or empty encoding",
        ));
    }
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    check_size(length, limit)?;
    Ok(Some(length))
}

/// Rejects a request message of `length` bytes if that exceeds `limit`.
pub(crate) fn check_size(length: usize, limit: usize) -> Result<(), Status> {
    if length > limit {
        return Err(Status::resource_exhausted(format!(
            "grpc: received message larger than max ({length} vs. {limit})"
        )));
    }
    Ok(())
}

/// The encoded length of a response message, unless that exceeds `limit`.
pub(crate) fn sendable_length(message: &impl Message, limit: usize) -> Result<usize, Status> {
    let length = message.encoded_len();
    check_sendable(length, limit).map(|()| length)
}

/// Rejects a response message of `length` bytes if that exceeds `limit`.
#[inline]
pub(crate) fn check_sendable(length: usize, limit: usize) -> Result<(), Status> {
    if length > limit.min(u32::MAX as usize) {
        return Err(Status::resource_exhausted(format!(
            "grpc: trying to send message larger than max ({length} vs. {limit})"
        )));
    }
    Ok(())
}

/// Appends `message` with its prefix. `length` is its [`sendable_length`].
pub(crate) fn append_message(bytes: &mut BytesMut, message: &impl Message, length: usize) {
    bytes.reserve(PREFIX_BYTES + length);
    append_start(bytes, message, length);
}

/// Appends the prefix of a message of `length` bytes, and its first `fields`.
pub(crate) fn append_start(bytes: &mut BytesMut, fields: &impl Message, length: usize) {
    bytes.put_u8(0);
    bytes.put_u32(length as u32);
    fields.encode_raw(bytes);
}

/// Tracks gRPC message boundaries in a byte stream. JSON looks like the start of a huge message, so
/// a JSON request counts as incomplete until its body ends.
#[derive(Debug, Default)]
pub(crate) struct MessageScanner {
    prefix: [u8; PREFIX_BYTES],
    /// Bytes received of the current message, including its prefix.
    received: usize,
}

/// The messages that a chunk of data completed.
#[derive(Debug, Default)]
pub(crate) struct Completed {
    pub(crate) messages: u64,
    /// Excludes the prefixes.
    pub(crate) bytes: u64,
}

impl MessageScanner {
    pub(crate) fn feed(&mut self, mut data: &[u8]) -> Completed {
        let mut completed = Completed::default();
        while !data.is_empty() {
            if self.is_complete() {
                self.received = 0;
            }
            // A prefix nearly always arrives in one piece.
            if self.received == 0
                && let Some((prefix, rest)) = data.split_first_chunk()
            {
                (self.prefix, self.received, data) = (*prefix, PREFIX_BYTES, rest);
            }
            let taken = match self.prefix.get_mut(self.received..) {
                Some(head) if !head.is_empty() => {
                    let taken = head.len().min(data.len());
                    head[..taken].copy_from_slice(&data[..taken]);
                    taken
                }
                _ => data.len().min(self.length() - self.received),
            };
            self.received += taken;
            data = &data[taken..];
            if self.is_complete() {
                completed.messages += 1;
                completed.bytes += (self.received - PREFIX_BYTES) as u64;
            }
        }
        completed
    }

    /// The length including the prefix. Valid once the prefix is complete.
    fn length(&self) -> usize {
        let [_, length @ ..] = self.prefix;
        PREFIX_BYTES + u32::from_be_bytes(length) as usize
    }

    /// The bytes received of the current message, including its prefix.
    pub(crate) fn received(&self) -> usize {
        self.received
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.received >= PREFIX_BYTES && self.received == self.length()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_incomplete_until_its_last_byte() {
        let sent = [
            &[0, 0, 0, 0, 3][..],
            b"abc",
            &[0; 5],
            &[0, 0, 0, 1, 0],
            &[7; 256],
        ]
        .concat();
        let ends = [8, 13, sent.len()];
        for chunk in 1..=sent.len() {
            let mut message = MessageScanner::default();
            assert!(
                !message.is_complete(),
                "the first message is still expected"
            );
            let mut taken = 0;
            for data in sent.chunks(chunk) {
                message.feed(data);
                taken += data.len();
                assert_eq!(message.is_complete(), ends.contains(&taken), "{taken}");
            }
        }
        let mut json = MessageScanner::default();
        json.feed(br#"{"key":"AA=="}"#);
        assert!(!json.is_complete());
    }
}
