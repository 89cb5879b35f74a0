//! Passes a request or a `CONNECT` tunnel through to a host outside the mesh.
//!
//! Only hop-by-hop fields change. There are no routes, filters or retries, and each request has an
//! upstream connection of its own.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use http::{Method, StatusCode, Version};
use http_head::Token;
use proxy_config::compiled::HttpOptions;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::downstream::tcp::copy::ByteCopy;
use crate::http::reply::{OutboundError, ReplyReason};
use crate::http::request::connection::ConnectionInfo;
use crate::http::request::record::RequestRecord;
use crate::http::request::report::report_tunnel;
use crate::net::io::{Reader, Stream, Writer, reset};
use crate::net::relay::Relay;
use crate::net::timer::{Progress, Timer, earlier};
use crate::protocol::fields::FieldSink as _;
use crate::protocol::hop_by_hop::{ConnectionOption, is_hop_by_hop, named_by_connection};
use crate::protocol::http1::io::{Http1BodyReader, Http1BodyWriter, Http1ResponseReader};
use crate::protocol::http1::{request_framing, restore_case, write_head_end};
use crate::protocol::io::{
    BodySink, BodySource, RequestBody as _, ResponseError, ResponseReader as _, ResponseWriter as _,
};
use crate::protocol::message::{BodyError, Framing, RequestHead, ResponseHead, Step, Upgrade};
use crate::protocol::response::ResponseOptions;
use crate::stats::flags::ResponseFlag;

/// The timeout for resolving the host and connecting to one of its addresses.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for connecting to one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A request or tunnel ends after this time without traffic, as on a TCP listener.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// A server outside the mesh, and what is requested from it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Origin {
    /// A name, or an IP address without brackets.
    pub(super) host: String,
    pub(super) port: u16,
    /// The host and port as the client wrote them.
    pub(super) authority: String,
    /// The path and query.
    pub(super) target: String,
}

/// One request that is passed through.
pub(super) struct PassThrough<'a> {
    pub(super) connection: &'a ConnectionInfo,
    /// The origin's addresses, in the order in which they are tried.
    pub(super) addresses: &'a [SocketAddr],
    pub(super) head: &'a RequestHead,
    pub(super) origin: &'a Origin,
}

/// The halves of the client's connection or the origin's.
struct Side<'a> {
    reader: &'a mut Reader,
    writer: &'a mut Writer,
}

/// The bytes that a tunnel has received from the client, and sent to it.
#[derive(Default)]
struct Tunnelled {
    received: Cell<u64>,
    sent: Cell<u64>,
}

/// Why a transfer ended early.
enum Failure {
    ClientGone,
    Other(ReplyReason),
}

/// The side on which a [`copy`] failed.
enum CopyError {
    Read(BodyError),
    Write,
}

impl From<io::Error> for CopyError {
    fn from(_: io::Error) -> Self {
        Self::Write
    }
}

impl PassThrough<'_> {
    /// Relays the request and its response. An error asks for a local reply.
    pub(super) async fn run(
        &self,
        reader: &mut Reader,
        writer: &mut Writer,
        timer: &mut Timer,
        record: &mut RequestRecord<'_>,
    ) -> Result<(), ReplyReason> {
        let framing = request_framing(self.head).map_err(ReplyReason::InvalidHead)?;
        let listener = &self.connection.listener;
        let deadline = || {
            earlier(
                Some(record.started + OPEN_TIMEOUT),
                listener.drain_deadline(),
            )
        };
        let opened = timer.until(deadline, self.open()).await;
        let stream = opened.unwrap_or(Err(ReplyReason::ConnectTimeout))?;
        let (mut origin_reader, mut origin_writer) = Stream::from(stream).split();
        let client = Side {
            reader,
            writer: &mut *writer,
        };
        let origin = Side {
            reader: &mut origin_reader,
            writer: &mut origin_writer,
        };
        let (progress, tunnelled) = (Progress::new(Instant::now()), Tunnelled::default());
        let deadline = || {
            earlier(
                Some(progress.deadline(IDLE_TIMEOUT)),
                listener.drain_deadline(),
            )
        };
        let transfer = async {
            if self.head.method == Method::CONNECT {
                record.status = StatusCode::OK.as_u16();
                report_tunnel(record, self.connection);
                return tunnel(client, origin, &progress, &tunnelled).await;
            }
            self.exchange(client, origin, framing, &progress, record)
                .await
        };
        let ended = timer.until(deadline, Box::pin(transfer)).await;
        record.bytes_received = origin_writer.body_bytes + tunnelled.received.get();
        writer.body_bytes += tunnelled.sent.get();
        let expired = match listener.is_draining() {
            true => ReplyReason::Drained,
            false => ReplyReason::ResponseTimeout,
        };
        match ended.unwrap_or(Err(Failure::Other(expired))) {
            Ok(()) => return Ok(()),
            Err(Failure::Other(reason)) if record.status == 0 => return Err(reason),
            Err(Failure::Other(reason)) => record.fail(reason.flag(), "the transfer was cut off"),
            Err(Failure::ClientGone) => record.fail_with_disconnect(),
        }
        record.is_truncated = true;
        if record.flag != Some(ResponseFlag::UpstreamTermination) {
            // The origin must not take a truncated upload for a complete one.
            reset(origin_reader, origin_writer);
        }
        Ok(())
    }

    async fn open(&self) -> Result<TcpStream, ReplyReason> {
        let mut reason = ReplyReason::Outbound(OutboundError::UnresolvedHost);
        for address in self.addresses {
            reason = match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => {
                    // If this fails the connection is dead, which the first write reports.
                    let _ = stream.set_nodelay(true);
                    return Ok(stream);
                }
                Ok(Err(_)) => ReplyReason::ConnectFailed,
                Err(_) => ReplyReason::ConnectTimeout,
            };
        }
        Err(reason)
    }

    /// Sends the request while it relays the response, which may start first.
    async fn exchange(
        &self,
        client: Side<'_>,
        origin: Side<'_>,
        framing: Framing,
        progress: &Progress,
        record: &mut RequestRecord<'_>,
    ) -> Result<(), Failure> {
        self.write_head(&mut origin.writer.pending, framing);
        let is_uploaded = Cell::new(false);
        let upload = pin!(async {
            let mut body = Http1BodyReader::new(client.reader, framing);
            let sink = Http1BodyWriter::new(origin.writer, framing);
            match copy(&mut body, sink, progress).await {
                Ok(()) => is_uploaded.set(true),
                Err(CopyError::Read(BodyError::Malformed(details))) => {
                    return Failure::Other(ReplyReason::InvalidBody(details));
                }
                Err(CopyError::Read(_)) => return Failure::ClientGone,
                // The origin has stopped reading, but may have sent a response.
                Err(CopyError::Write) => pending().await,
            }
            poll_fn(|cx| body.poll_disconnect(cx)).await;
            Failure::ClientGone
        });
        let download = self.relay(origin.reader, client.writer, &is_uploaded, progress, record);
        tokio::select! {
            biased;
            relayed = download => relayed,
            failure = upload => Err(failure),
        }
    }

    fn write_head(&self, out: &mut Vec<u8>, framing: Framing) {
        let head = self.head;
        let line = format!("{} {} HTTP/1.1\r\n", head.method, self.origin.target);
        out.extend_from_slice(line.as_bytes());
        out.add("host", self.origin.authority.as_bytes());
        let named = named_by_connection(&head.headers);
        out.forward(&head.headers, |field| {
            let is_replaced = matches!(field.token(), Some(Token::Host | Token::ContentLength));
            !is_replaced && !is_hop_by_hop(field, &named)
        });
        let has_length = head.headers.contains_key(Token::ContentLength);
        out.add_framing(match framing {
            Framing::Empty if has_length => Framing::Length(0),
            framing => framing,
        });
        write_head_end(out, ConnectionOption::Close);
        restore_case(out, &head.raw);
    }

    /// Relays the interim responses and the final one.
    async fn relay(
        &self,
        from: &mut Reader,
        to: &mut Writer,
        is_uploaded: &Cell<bool>,
        progress: &Progress,
        record: &mut RequestRecord<'_>,
    ) -> Result<(), Failure> {
        let options = &HttpOptions {
            preserve_header_case: true,
            ..HttpOptions::default()
        };
        let mut responses = Http1ResponseReader {
            reader: from,
            options,
        };
        let (request, mut head) = (self.head, ResponseHead::default());
        let is_http10 = request.version == Version::HTTP_10;
        let incoming = loop {
            let read = responses.read_head(&request.method, &mut head).await;
            let framing = read.map_err(|error| match error {
                ResponseError::Malformed(_) => Failure::Other(ReplyReason::InvalidResponse),
                _ => Failure::Other(ReplyReason::UpstreamClosed),
            })?;
            match head.status.as_u16() {
                // `Upgrade` was not forwarded.
                101 => return Err(Failure::Other(ReplyReason::InvalidResponse)),
                100..200 if is_http10 => {}
                100..200 => (to.send_interim(&head).await).map_err(|_| Failure::ClientGone)?,
                _ => break framing,
            }
        };
        let framing = match incoming {
            Framing::UntilClose | Framing::Chunked if is_http10 => Framing::UntilClose,
            Framing::UntilClose => Framing::Chunked,
            framing => framing,
        };
        let (worker, listener) = (&self.connection.worker, &self.connection.listener);
        if framing != Framing::UntilClose && is_uploaded.get() && !listener.is_draining() {
            record.connection = ConnectionOption::requested_by(request);
        }
        record.status = head.status.as_u16();
        record.note_response(worker, &head.headers);
        let sink = {
            let options = ResponseOptions {
                framing,
                connection: record.connection,
                clock: &mut worker.clock(),
            };
            to.start_response(request, &mut head, options)
        };
        let copied = copy(&mut responses.body(incoming), sink, progress).await;
        copied.map_err(download_failure)
    }
}

/// Accepts `CONNECT`, and copies both directions until each has ended.
async fn tunnel(
    client: Side<'_>,
    origin: Side<'_>,
    progress: &Progress,
    tunnelled: &Tunnelled,
) -> Result<(), Failure> {
    let mut head = (client.writer).start_tunnel(&ResponseHead::default(), Upgrade::Connect);
    head.flush().await.map_err(|_| Failure::ClientGone)?;
    let relay = Relay::default();
    let mut upload = ByteCopy {
        source: client.reader,
        sink: origin.writer,
        is_from_client: true,
        on_copied: |bytes| tunnelled.received.update(|total| total + bytes),
    };
    let mut download = ByteCopy {
        source: origin.reader,
        sink: client.writer,
        is_from_client: false,
        on_copied: |bytes| tunnelled.sent.update(|total| total + bytes),
    };
    relay.run(&mut upload, &mut download, progress).await;
    if relay.upstream.is_aborted() {
        Err(Failure::Other(ReplyReason::UpstreamClosed))
    } else if relay.client.is_aborted() {
        Err(Failure::ClientGone)
    } else {
        Ok(())
    }
}

fn download_failure(error: CopyError) -> Failure {
    match error {
        CopyError::Read(_) => Failure::Other(ReplyReason::UpstreamClosed),
        CopyError::Write => Failure::ClientGone,
    }
}

async fn copy(
    from: &mut impl BodySource,
    mut to: impl BodySink,
    progress: &Progress,
) -> Result<(), CopyError> {
    loop {
        match from.step().map_err(CopyError::Read)? {
            Step::Data(count) => to.forward(from, count).await?,
            Step::Pending => {
                to.flush().await?;
                from.fill().await.map_err(CopyError::Read)?;
            }
            Step::End => return Ok(to.finish(from.take_trailers()).await?),
        }
        progress.mark();
    }
}
