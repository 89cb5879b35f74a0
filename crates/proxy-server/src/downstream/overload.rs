//! Rejects HTTP clients when a worker is at its connection limit, instead of letting them wait.
//!
//! Reads only enough of the request to recognise the protocol.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use http::Method;
use proxy_config::compiled::AccessLog;
use rand::RngExt as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::http2::Sniffed;
use crate::context::{Worker, WorkerListener};
use crate::downstream::handshake::prepare;
use crate::http::forward::headers::ConnectionOption;
use crate::http::reply::reason::{ReplyReason, write_answer};
use crate::http::request::forwarded::new_request_id;
use crate::http::request::record::{Record, log};
use crate::net::io::Stream;
use crate::protocol::http1::{HeadLimits, LineEnds, RequestHead, parse_request, take_head};
use crate::stats::flags::ResponseFlag;

/// The limit of concurrent rejections per worker. Further connections are closed without a reply.
const REJECTIONS_MAX: usize = 128;
/// How long a rejected client has to send its request and disconnect.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);
const READ_BYTES: usize = 4 * 1024;
const HEAD_LIMITS: HeadLimits = HeadLimits {
    bytes_max: READ_BYTES,
    line_ends: LineEnds::Strict,
};
/// For HTTP/2 clients: an empty SETTINGS frame and a GOAWAY with last stream id 0, so that they can
/// safely retry elsewhere (RFC 9113, 6.8).
const SETTINGS_AND_GOAWAY: &[u8] = b"\0\0\0\x04\0\0\0\0\0\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\0";

/// The permit to send an overload reply to one client.
pub(crate) struct OverloadPermit(Rc<Worker>);

impl OverloadPermit {
    /// `None` if the worker is already rejecting too many clients.
    pub(crate) fn new(worker: &Rc<Worker>) -> Option<Self> {
        if worker.overload_replies.get() >= REJECTIONS_MAX {
            return None;
        }
        worker
            .overload_replies
            .set(worker.overload_replies.get() + 1);
        Some(Self(worker.clone()))
    }

    /// Sends the reply, after the PROXY header and the TLS handshake if the listener has them.
    pub(crate) async fn reject(
        self,
        slot: Rc<WorkerListener>,
        stream: TcpStream,
        peer: SocketAddr,
    ) {
        let deadline = Instant::now() + REJECTION_TIMEOUT;
        let replying = async {
            match prepare(&self.0, &slot, stream, peer).await {
                Some((stream, client)) => self.reply(stream, &slot, client).await,
                None => Ok(()),
            }
        };
        if let Ok(Err(error)) = timeout_at(deadline, replying).await {
            tracing::debug!(%error, "failed to send an overload reply");
        }
        if slot.active().acceptor.is_some() {
            // Hold the permit: handshakes are expensive, and clients that reconnect at once would
            // starve the accepted ones.
            sleep_until(deadline).await;
        }
    }

    async fn reply(
        &self,
        mut stream: Stream,
        slot: &WorkerListener,
        peer: SocketAddr,
    ) -> io::Result<()> {
        let started = Instant::now();
        let mut bytes = BytesMut::with_capacity(READ_BYTES);
        // HTTP/2 is recognised by the frame after the preface, which may arrive separately.
        while Sniffed::from_prefix(&bytes) == Sniffed::Incomplete {
            if stream.read_buf(&mut bytes).await? == 0 {
                break;
            }
        }
        if bytes.is_empty() {
            // A port check, not a request.
            return Ok(());
        }
        if Sniffed::from_prefix(&bytes) == Sniffed::Http2 {
            stream.write_all(SETTINGS_AND_GOAWAY).await?;
        } else {
            // What has arrived so far is enough for the reply and the access log.
            let mut head = RequestHead::default();
            if bytes.starts_with(b"HEAD ") {
                head.method = Method::HEAD;
            }
            if let Ok(Some(whole)) = take_head(&mut bytes, &mut 0, HEAD_LIMITS) {
                let _ = parse_request(&whole, &mut head);
            }
            let mut record = Record::new(started);
            record.blame(ResponseFlag::Overload, ReplyReason::Overload.details());
            record.status = ReplyReason::Overload.status().as_u16();
            record.request_id = new_request_id(self.0.rng().random());
            let mut out = Vec::new();
            {
                let mut clock = self.0.clock();
                let end = (ConnectionOption::Close, clock.date());
                let about = &record.request_id;
                write_answer(
                    &mut out,
                    ReplyReason::Overload,
                    &head.method,
                    about,
                    end,
                    &[],
                );
            }
            if self.0.routing().config.defaults.access_log == AccessLog::Json {
                log(&self.0, slot, peer, (&head, &record, Instant::now()));
            }
            stream.write_all(&out).await?;
        }
        stream.shutdown().await?;
        // Closing a socket with unread data resets it, which could discard the reply.
        while stream.read(&mut [0; READ_BYTES]).await? > 0 {}
        Ok(())
    }
}

impl Drop for OverloadPermit {
    fn drop(&mut self) {
        self.0
            .overload_replies
            .set(self.0.overload_replies.get() - 1);
    }
}
