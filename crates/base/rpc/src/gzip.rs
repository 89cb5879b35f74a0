//! Decompression of request messages.
//!
//! Messages are decompressed, within the method's size limit, before they are decoded. Responses
//! are never compressed, which gRPC allows.

use std::io::Read;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use flate2::bufread::MultiGzDecoder;
use http_body::Frame;
use lifecycle::block_in_place;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue};
use tonic::metadata::MetadataValue;

use crate::framing::{PREFIX_BYTES, check_size};
use crate::headers::header;
use crate::memory::backlog::{BacklogGuard, tracked};
use crate::service::Call;

/// Output beyond this size is decompressed off the runtime thread, so other tasks keep running.
const OFFLOAD_BYTES: usize = 128 << 10;

/// Wraps `call` so that its messages are uncompressed and at most `limit` bytes each.
pub fn decompressed(call: Call, limit: usize) -> Call {
    let (mut head, body) = call.into_parts();
    let body = decompressed_body(&mut head.headers, body, limit);
    Call::from_parts(head, body)
}

/// Like [`decompressed`], for the parts of a call.
pub(crate) fn decompressed_body(headers: &mut HeaderMap, body: Body, limit: usize) -> Body {
    const ENCODING: &str = "grpc-encoding";
    if header(headers, ENCODING).is_none() {
        return body;
    }
    match headers.remove(ENCODING) {
        Some(encoding) if encoding != "identity" => Body::new(Decompressed {
            body,
            encoding,
            limit,
            buffer: BytesMut::new(),
            largest: 0,
            _counted: None,
        }),
        _ => body,
    }
}

struct Decompressed {
    body: Body,
    encoding: HeaderValue,
    limit: usize,
    buffer: BytesMut,
    /// The largest decompressed message so far. A stream's decoder keeps a buffer of this size,
    /// which may have cost the client only a thousandth as many bytes.
    largest: usize,
    _counted: Option<BacklogGuard>,
}

impl Decompressed {
    /// The next message with its prefix, once it is complete.
    fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(&[flag, length @ ..]) = self.buffer.first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(length) as usize;
        check_size(length, self.limit)?;
        if self.buffer.len() < PREFIX_BYTES + length {
            return Ok(None);
        }
        let mut message = self.buffer.split_to(PREFIX_BYTES + length);
        if flag != 1 {
            return Ok(Some(message.freeze()));
        }
        if self.encoding != "gzip" {
            return Err(unsupported(&self.encoding));
        }
        message.advance(PREFIX_BYTES);
        let message = gunzip(&message, self.limit)?;
        if message.len() > self.largest {
            self.largest = message.len();
            self._counted = BacklogGuard::charge(self.largest);
        }
        Ok(Some(tracked(message.into())))
    }
}

/// A message up to this size costs little more to decompress than to read.
const SHORT_BYTES: usize = 1 << 10;

impl http_body::Body for Decompressed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        loop {
            // A long run of messages that are large when decompressed must let other tasks run.
            let budget = ready!(tokio::task::coop::poll_proceed(context));
            if let Some(message) = this.next_message()? {
                // Short messages use no budget: a yield would cut a batch of lease keep-alives
                // short.
                if message.len() > SHORT_BYTES {
                    budget.made_progress();
                }
                return Poll::Ready(Some(Ok(Frame::data(message))));
            }
            match ready!(Pin::new(&mut this.body).poll_frame(context)) {
                Some(frame) => {
                    let data = frame?.into_data().unwrap_or_default();
                    this.buffer.extend_from_slice(&data);
                }
                None if this.buffer.is_empty() => return Poll::Ready(None),
                None => {
                    let truncated = Status::internal("Unexpected EOF decoding stream.");
                    return Poll::Ready(Some(Err(truncated)));
                }
            }
        }
    }
}

/// Returns the decompressed message with its prefix. Inflates at most `limit + 1` bytes.
fn gunzip(compressed: &[u8], limit: usize) -> Result<Vec<u8>, Status> {
    let limit = limit.min(u32::MAX as usize);
    let mut decoder = MultiGzDecoder::new(compressed).take(limit as u64 + 1);
    let mut message = vec![0; PREFIX_BYTES];
    let mut read = (&mut decoder)
        .take(OFFLOAD_BYTES as u64)
        .read_to_end(&mut message);
    if matches!(read, Ok(OFFLOAD_BYTES)) {
        read = block_in_place(|| decoder.read_to_end(&mut message));
    }
    read.map_err(|error| {
        Status::internal(format!(
            "grpc: failed to decompress the received message: {error}"
        ))
    })?;
    let length = message.len() - PREFIX_BYTES;
    if length > limit {
        return Err(Status::resource_exhausted(format!(
            "grpc: received message after decompression larger than max ({limit})"
        )));
    }
    message[1..PREFIX_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
    Ok(message)
}

fn unsupported(encoding: &HeaderValue) -> Status {
    let mut status = Status::unimplemented(format!(
        "grpc: Decompressor is not installed for grpc-encoding {encoding:?}"
    ));
    let accepted = MetadataValue::from_static("gzip");
    let metadata = status.metadata_mut();
    metadata.insert("grpc-accept-encoding", accepted);
    status
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use futures_util::stream;
    use http_body_util::{BodyExt, StreamBody};
    use tonic::Code;

    use super::*;

    fn framed(flag: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&[flag], &length[..], payload].concat()
    }

    fn gzip(plain: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(plain).unwrap();
        encoder.finish().unwrap()
    }

    fn call(encoding: &'static str, sent: &[u8], chunk: usize) -> Call {
        let chunks = sent.chunks(chunk).map(Bytes::copy_from_slice);
        let frames: Vec<Result<_, Status>> = chunks.map(Frame::data).map(Ok).collect();
        let mut call = Call::new(Body::new(StreamBody::new(stream::iter(frames))));
        let encoding = HeaderValue::from_static(encoding);
        call.headers_mut().insert("grpc-encoding", encoding);
        call
    }

    async fn read(call: Call, limit: usize) -> Result<Bytes, Status> {
        let body = decompressed(call, limit).into_body();
        Ok(body.collect().await?.to_bytes())
    }

    #[tokio::test]
    async fn decompresses_mixed_messages_at_any_chunk_size() {
        let large = vec![7; 2 * OFFLOAD_BYTES];
        let two_members = [gzip(b"a"), gzip(b"b")].concat();
        let sent = [
            framed(1, &gzip(b"first")),
            framed(0, b"plain"),
            framed(1, &gzip(b"")),
            framed(1, &two_members),
            framed(1, &gzip(&large)),
        ];
        let plain = [&b"first"[..], b"plain", b"", b"ab", &large].map(|it| framed(0, it));
        for chunk in [1, 4, 33, usize::MAX] {
            let read = read(call("gzip", &sent.concat(), chunk), large.len()).await;
            assert_eq!(read.unwrap(), plain.concat(), "by {chunk}");
        }
    }

    #[tokio::test]
    async fn a_run_of_short_messages_is_read_without_yielding() {
        use futures_util::FutureExt as _;
        let sent = framed(1, &gzip(b"lease")).repeat(1000);
        let read = read(call("gzip", &sent, usize::MAX), 100).now_or_never();
        assert_eq!(read.unwrap().unwrap(), framed(0, b"lease").repeat(1000));
    }

    #[tokio::test]
    async fn rejects_bad_messages_with_the_right_code() {
        let good = gzip(b"message");
        let whole = framed(1, &good);
        let cases = [
            (
                "gzip",
                framed(1, &gzip(&[0; 1001])),
                Code::ResourceExhausted,
            ),
            ("gzip", vec![1, 0, 0, 4, 0], Code::ResourceExhausted),
            ("gzip", framed(1, b"this is not gzip"), Code::Internal),
            ("gzip", framed(1, &good[..good.len() - 1]), Code::Internal),
            ("gzip", whole[..whole.len() - 1].to_vec(), Code::Internal),
            ("snappy", whole, Code::Unimplemented),
        ];
        for (encoding, sent, code) in cases {
            let refused = read(call(encoding, &sent, 16), 1000).await.unwrap_err();
            assert_eq!(refused.code(), code, "{sent:?}: {refused}");
        }
    }

    #[tokio::test]
    async fn a_unary_call_is_decompressed_once() {
        let call = call("gzip", &framed(1, &gzip(b"message")), 3);
        let call = crate::buffer_request(call, 100).await.unwrap();
        assert_eq!(read(call, 100).await.unwrap(), framed(0, b"message"));
    }
}
