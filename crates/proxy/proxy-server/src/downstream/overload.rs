//! Rejects HTTP clients when a worker is at its connection limit, instead of letting them wait.
//!
//! Reads only enough of the request to recognise the protocol.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use http::Method;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::http1::write_local_reply;
use crate::cluster::ClientSession;
use crate::context::{Worker, WorkerListener};
use crate::downstream::handshake::prepare;
use crate::http::pipeline;
use crate::http::reply::ReplyReason;
use crate::http::request::connection::ConnectionInfo;
use crate::http::request::origin::identify_client;
use crate::http::request::record::RequestRecord;
use crate::net::io::Stream;
use crate::protocol::hop_by_hop::ConnectionOption;
use crate::protocol::http1::{HeadLimits, LineEnds, parse_request, take_head};
use crate::protocol::http2::preface::Sniffed;
use crate::protocol::message::RequestHead;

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
pub(crate) struct OverloadPermit {
    worker: Rc<Worker>,
}

impl OverloadPermit {
    /// `None` if the worker is already rejecting too many clients.
    pub(crate) fn new(worker: &Rc<Worker>) -> Option<Self> {
        if worker.overload_replies.get() >= REJECTIONS_MAX {
            return None;
        }
        worker.overload_replies.update(|count| count + 1);
        Some(Self {
            worker: worker.clone(),
        })
    }

    /// Sends the reply, after the PROXY header and the TLS handshake if the listener has them.
    pub(crate) async fn reject(
        self,
        listener: Rc<WorkerListener>,
        stream: TcpStream,
        peer: SocketAddr,
    ) {
        let deadline = Instant::now() + REJECTION_TIMEOUT;
        let replying = async {
            match prepare(&self.worker, &listener, stream, peer).await {
                Some(client) => self.reply(client.stream, &listener, client.peer).await,
                None => Ok(()),
            }
        };
        if let Ok(Err(error)) = timeout_at(deadline, replying).await {
            tracing::debug!(%error, "failed to send an overload reply");
        }
        if listener.active().acceptor.is_some() {
            // Hold the permit: handshakes are expensive, and clients that reconnect at once would
            // starve the accepted ones.
            sleep_until(deadline).await;
        }
    }

    async fn reply(
        &self,
        mut stream: Stream,
        listener: &Rc<WorkerListener>,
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
            let (worker, session) = (self.worker.clone(), ClientSession::default());
            let connection = ConnectionInfo::new(worker, listener.clone(), &stream, peer, session);
            let reply = Self::http1_reply(bytes, &connection, started);
            stream.write_all(&reply).await?;
        }
        stream.shutdown().await?;
        // Closing a socket with unread data resets it, which could discard the reply.
        while stream.read(&mut [0; READ_BYTES]).await? > 0 {}
        Ok(())
    }

    /// Logs the request that starts with `bytes`, and returns the response. The request need not be
    /// complete.
    fn http1_reply(mut bytes: BytesMut, connection: &ConnectionInfo, started: Instant) -> Vec<u8> {
        let mut head = RequestHead::default();
        if bytes.starts_with(b"HEAD ") {
            head.method = Method::HEAD;
        }
        if let Ok(Some(complete)) = take_head(&mut bytes, &mut 0, HEAD_LIMITS) {
            let _ = parse_request(&complete, &mut head);
        }
        let (worker, mut record) = (&connection.worker, RequestRecord::new(started));
        let mut reply = pipeline::reject(ReplyReason::Overload, worker, &head, &mut record);
        record.note_local_reply(worker, &reply);
        if worker.log.is_enabled() {
            identify_client(&mut head, connection, &worker.routing());
            record.write_access_log(connection, &head, Instant::now());
        }
        let mut out = Vec::new();
        write_local_reply(&mut out, &mut reply, &head.method, ConnectionOption::Close);
        out
    }
}

impl Drop for OverloadPermit {
    fn drop(&mut self) {
        self.worker.overload_replies.update(|count| count - 1);
    }
}
