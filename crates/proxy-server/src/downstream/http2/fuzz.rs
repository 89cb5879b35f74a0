//! Fuzz targets for arbitrary frames from a client or an upstream.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};
use http::{Method, header};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::builder;
use crate::cluster::http2_client;
use crate::protocol::http2::head::request_head;
use crate::protocol::http2::io::Http2ResponseReader;
use crate::protocol::http2::{Guard, Guarded, PREFACE, ResponseLimits, Role, StreamOpener};
use crate::protocol::io::ResponseReader as _;
use crate::protocol::message::{FIELDS_MAX, RequestHead, ResponseHead};

const HEAD_BYTES_MAX: usize = 4096;
/// The size of each read.
const READ_BYTES: usize = 700;

/// A peer that sends fixed bytes, then stays silent, and accepts every write.
struct ScriptedPeer(Bytes);

impl AsyncRead for ScriptedPeer {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let count = self.0.len().min(buffer.remaining()).min(READ_BYTES);
        if count == 0 {
            return Poll::Pending;
        }
        buffer.put_slice(&self.0[..count]);
        self.0.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ScriptedPeer {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Calls `check` with the head of each request that would be forwarded.
pub(crate) fn requests(frames: &[u8], check: impl Fn(&RequestHead)) {
    let cx = &mut Context::from_waker(Waker::noop());
    let bytes = [PREFACE, frames].concat();
    let handshake = builder(HEAD_BYTES_MAX).handshake::<_, Bytes>(ScriptedPeer(bytes.into()));
    let Poll::Ready(Ok(mut connection)) = std::pin::pin!(handshake).poll(cx) else {
        return;
    };
    while let Poll::Ready(Some(Ok((request, mut respond)))) = connection.poll_accept(cx) {
        let (parts, mut body) = request.into_parts();
        let (head, checked) = request_head(parts, body.is_end_stream(), HEAD_BYTES_MAX);
        // A request without a host is rejected during routing.
        let is_forwarded = checked.is_ok() && head.headers.contains_key(header::HOST);
        if is_forwarded && head.method != Method::CONNECT {
            check(&head);
        }
        while let Poll::Ready(Some(Ok(data))) = body.poll_data(cx) {
            let _ = body.flow_control().release_capacity(data.len());
        }
        let _ = body.poll_trailers(cx);
        let _ = respond.send_response(http::Response::new(()), true);
    }
}

/// Reading the response to a request terminates, whatever frames the upstream sends.
pub(crate) fn responses(frames: &[u8]) {
    let cx = &mut Context::from_waker(Waker::noop());
    let bytes = Bytes::copy_from_slice(frames);
    let guard = Guard::new(Role::Client, HEAD_BYTES_MAX);
    let io = Guarded::new(ScriptedPeer(bytes), guard.clone());
    let handshake = http2_client(HEAD_BYTES_MAX).handshake::<_, Bytes>(io);
    let Poll::Ready(Ok((send, mut connection))) = std::pin::pin!(handshake).poll(cx) else {
        return;
    };
    let request = http::Request::new(());
    let mut sent = 0;
    let limits = ResponseLimits {
        bytes: HEAD_BYTES_MAX,
        fields: FIELDS_MAX,
    };
    let opener = StreamOpener {
        send,
        guard: guard.clone(),
        limits,
    };
    let Ok((mut reader, _body)) =
        Http2ResponseReader::send_request(opener, request, true, &mut sent)
    else {
        return;
    };
    let mut head = ResponseHead::default();
    for _ in 0..=frames.len() {
        guard.resume();
        let _ = Pin::new(&mut connection).poll(cx);
        let Poll::Ready(framing) =
            std::pin::pin!(reader.read_head(&Method::GET, &mut head)).poll(cx)
        else {
            return;
        };
        // Interim responses precede the final one.
        if framing.is_err() || !head.status.is_informational() {
            return;
        }
    }
    panic!("read more responses than there are bytes");
}
