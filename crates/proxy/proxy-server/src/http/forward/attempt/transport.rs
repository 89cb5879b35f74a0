//! Runs an exchange over an HTTP/1.1 connection, an HTTP/2 stream or a raw TCP connection.

use std::pin::pin;

use proxy_config::compiled::ServiceProtocol;

use super::http2_request::send_head;
use crate::cluster::{Connection, StreamSlot};
use crate::http::forward::exchange::Exchange;
use crate::http::forward::outcome::ExchangeEnd;
use crate::http::forward::reuse::UpstreamReuse;
use crate::http::forward::span::TracedAttempt;
use crate::http::forward::suspended::{Opened, Suspended};
use crate::http::forward::tunnel::tunnel;
use crate::http::forward::upload::Upload;
use crate::http::request::deadlines::within;
use crate::protocol::http1::io::{Http1BodyWriter, Http1ResponseReader};
use crate::protocol::http1::restore_case;
use crate::protocol::http2::Http2ResponseReader;
use crate::protocol::io::{RequestBody, ResponseError, ResponseWriter};
use crate::protocol::message::{Framing, Upgrade};

/// The delivery state of a request, which decides whether it can be sent again.
#[derive(Debug, Clone, Copy)]
pub(super) struct Delivery {
    /// It is certain that nothing was sent.
    pub(super) is_unsent: bool,
    /// The connection had served an earlier request.
    pub(super) is_reused: bool,
    /// The peer had stopped acknowledging when the exchange ended.
    pub(super) is_silent: bool,
}

/// Returns the connection to its pool afterwards if it can be reused.
pub(super) async fn over_http1<W: ResponseWriter, B: RequestBody>(
    exchange: &mut Exchange<'_, '_, '_, '_, W>,
    upload: &mut Upload<'_, B>,
    mut connection: Box<Connection>,
) -> (ExchangeEnd, Delivery) {
    let request = exchange.request;
    let (context, upstream) = (request.context, request.upstream);
    let endpoint = &upstream.endpoints[exchange.endpoint];
    let options = &upstream.cluster.http_options;
    let written_before = connection.writer.written();
    if !exchange.is_resumed {
        let pending = &mut connection.writer.pending;
        let trace = exchange.span.map(|span| &span.trace);
        request.outgoing_head(endpoint, trace).write_http1(pending);
        if options.preserve_header_case {
            restore_case(pending, &request.head.raw);
        }
    }
    let reader = &mut connection.reader;
    let mut reader = Http1ResponseReader { reader, options };
    let mut writer = Http1BodyWriter::new(&mut connection.writer, context.framing);
    // A new connection may hold a response already, which would end the exchange before the write.
    if connection.reused && !exchange.is_resumed {
        writer.allow_hand_over();
    }
    let mut end = {
        let uploading = pin!(upload.run(&mut writer));
        exchange
            .run(&mut reader, uploading, &connection.contact)
            .await
    };
    let ended = exchange.finish();
    if matches!(end, ExchangeEnd::Upgraded) {
        upstream.tunnel_established(&mut connection._permit);
        // Boxed, so that it does not enlarge the future of every other request.
        end = Box::pin(tunnel(exchange, &mut upload.body, &mut reader, &mut writer)).await;
    }
    let delivery = Delivery {
        is_unsent: connection.writer.written() == written_before,
        is_reused: connection.reused,
        is_silent: matches!(end, ExchangeEnd::NoResponse(_))
            && connection.contact.silence().is_some(),
    };
    let is_clean = context.upload.is_delivered.get() && connection.reader.buffer.is_empty();
    if let ExchangeEnd::Complete(UpstreamReuse::Yes { until }) = end
        && is_clean
    {
        connection.reusable_until = until;
        if connection.owner.is_none() {
            // A challenge in the response may have pinned the client.
            connection.owner = context.connection.session.owner_at(endpoint);
        }
        upstream.release(endpoint, connection, ended);
    } else if matches!(end, ExchangeEnd::Unresponsive) {
        suspend(exchange, Opened::Http1(connection), None);
    } else {
        drop(connection);
        upstream.wake_one();
    }
    (end, delivery)
}

/// `sent` is the stream of a suspended attempt.
pub(super) async fn over_http2<W: ResponseWriter, B: RequestBody>(
    exchange: &mut Exchange<'_, '_, '_, '_, W>,
    upload: &mut Upload<'_, B>,
    slot: StreamSlot,
    sent: Option<Http2ResponseReader>,
) -> (ExchangeEnd, Delivery) {
    let request = exchange.request;
    let is_upgrade = request.upgrade.is_some();
    let mut delivery = Delivery {
        is_unsent: true,
        is_reused: slot.reused,
        is_silent: false,
    };
    let is_connect = matches!(&request.upgrade, Some(it) if it.upgrade == Upgrade::Connect);
    if is_upgrade && !is_connect {
        let started = exchange.started;
        let deadline = || request.context.deadlines.response_head(started);
        let is_supported = pin!(slot.supports_extended_connect());
        match within(exchange.client.timer, deadline, is_supported).await {
            Ok(true) if request.fits_extended_connect() => {}
            Ok(_) => return (ExchangeEnd::UpgradeDeclined, delivery),
            Err(cause) => return (ExchangeEnd::TimedOut(cause), delivery),
        }
    }
    let (trace, mut body_bytes) = (exchange.span.map(|span| &span.trace), 0);
    let sent = if let Some(reader) = sent {
        let writer = reader.ended_writer(&mut body_bytes);
        Ok((reader, writer))
    } else {
        let (endpoint, is_suspect) = (exchange.endpoint, exchange.retries.is_suspect);
        send_head(
            slot.opener(),
            request,
            endpoint,
            trace,
            is_suspect,
            &mut body_bytes,
        )
    };
    let (mut reader, mut writer) = match sent {
        Ok(stream) => stream,
        Err(error) => return (ExchangeEnd::NoResponse(error), delivery),
    };
    // From here on, the head may have been written whenever the connection fails.
    delivery.is_unsent = false;
    if is_upgrade {
        writer.keep_open();
    }
    let mut end = {
        let uploading = pin!(upload.run(&mut writer));
        exchange.run(&mut reader, uploading, slot.contact()).await
    };
    exchange.finish();
    if let ExchangeEnd::NoResponse(error) = end {
        delivery.is_silent = slot.contact().silence().is_some();
        exchange.retries.is_suspect |= match &request.upstream.cluster.service {
            None => slot.has_connection_failed(),
            // A node resets the stream when its connection to the instance fails.
            Some(service) => {
                service.protocol == ServiceProtocol::Http2 && error == ResponseError::StreamReset
            }
        };
    }
    if matches!(end, ExchangeEnd::Upgraded) {
        end = Box::pin(tunnel(exchange, &mut upload.body, &mut reader, &mut writer)).await;
    } else if matches!(end, ExchangeEnd::Unresponsive) {
        suspend(exchange, Opened::Http2(slot), Some(reader));
    }
    (end, delivery)
}

#[cold]
fn suspend<W>(
    exchange: &mut Exchange<'_, '_, '_, '_, W>,
    opened: Opened,
    stream: Option<Http2ResponseReader>,
) {
    let started = exchange.started;
    exchange.retries.suspend(Suspended {
        stream,
        opened,
        started,
        span: exchange.span.map(TracedAttempt::suspend),
    });
}

/// Serves a CONNECT: the endpoint gets the client's bytes without any HTTP.
pub(super) async fn over_tcp<W: ResponseWriter, B: RequestBody>(
    exchange: &mut Exchange<'_, '_, '_, '_, W>,
    upload: &mut Upload<'_, B>,
    mut connection: Box<Connection>,
) -> (ExchangeEnd, Delivery) {
    let upstream = exchange.request.upstream;
    upstream.record_response(exchange.endpoint, 200, exchange.started);
    upstream.tunnel_established(&mut connection._permit);
    let mut reader = Http1ResponseReader {
        reader: &mut connection.reader,
        options: &upstream.cluster.http_options,
    };
    let mut writer = Http1BodyWriter::new(&mut connection.writer, Framing::UntilClose);
    let end = tunnel(exchange, &mut upload.body, &mut reader, &mut writer).await;
    drop(connection);
    upstream.wake_one();
    let delivery = Delivery {
        is_unsent: true,
        is_reused: false,
        is_silent: false,
    };
    (end, delivery)
}
