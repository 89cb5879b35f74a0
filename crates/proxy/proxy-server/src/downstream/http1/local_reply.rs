//! Writes local replies to HTTP/1 clients.

use std::mem::take;

use http::Method;
use tokio::time::Instant;

use super::{Http1Connection, Next};
use crate::downstream::linger::LINGER;
use crate::http::pipeline;
use crate::http::reply::{LocalReply, ReplyReason};
use crate::http::request::record::RequestRecord;
use crate::protocol::fields::FieldSink as _;
use crate::protocol::hop_by_hop::ConnectionOption;
use crate::protocol::http1::{write_head_end, write_status_line};
use crate::protocol::message::RequestHead;

impl Http1Connection {
    /// Sends `reply`, and returns what to do next. `is_body_read` is whether the request's body
    /// has been read to its end.
    pub(super) async fn send_local_reply(
        &mut self,
        mut reply: Box<LocalReply>,
        is_body_read: bool,
        record: &mut RequestRecord<'_>,
    ) -> Next {
        if let Some(reason) = reply.rejection {
            self.info.count_rejection(reason);
        }
        // A failed CONNECT may be followed by tunnel data, which must not be read as a request.
        let can_continue = is_body_read
            && reply.rejection.is_none()
            && self.head.method != Method::CONNECT
            && self.info.missing_identity().is_none()
            && !self.info.listener.is_draining();
        let connection = match can_continue {
            true => ConnectionOption::requested_by(&self.head),
            false => ConnectionOption::Close,
        };
        record.note_local_reply(&self.info.worker, &reply);
        let out = &mut self.writer.pending;
        self.writer.body_bytes += write_local_reply(out, &mut reply, &self.head.method, connection);

        let deadline = Instant::now() + LINGER;
        match self
            .timer
            .until(|| Some(deadline), self.writer.flush())
            .await
        {
            Ok(Ok(())) if connection == ConnectionOption::Close => Next::Linger,
            Ok(Ok(())) => Next::Request,
            _ => Next::Close,
        }
    }

    /// Replies to a head that could not be read, and logs that as a request.
    pub(super) async fn reject_head(&mut self, reason: ReplyReason) {
        let active = self.info.listener.active();
        let counters = active.counters(self.info.listener.worker);
        counters.requests.increment();
        let mut record = RequestRecord::new(Instant::now());
        let details = wrong_protocol(&self.reader.buffer);
        self.head = RequestHead::default();
        let mut reply = pipeline::reject(reason, &self.info.worker, &self.head, &mut record);
        if let Some(details) = details {
            reply.details = details.into();
        }
        self.send_local_reply(reply, false, &mut record).await;
        record.bytes_sent = take(&mut self.writer.body_bytes);
        let routing = self.info.worker.routing();
        pipeline::log(&self.info, &routing, counters, &self.head, &record);
    }
}

/// Names what a client sent in place of a request head, if another listener would accept it.
fn wrong_protocol(received: &[u8]) -> Option<&'static str> {
    let text = received.trim_ascii_start();
    if received.starts_with(&[22, 3]) {
        Some("the client sent a TLS handshake where the listener expects HTTP (see tls)")
    } else if text.starts_with(b"PROXY ") || text.starts_with(b"\0\r\nQUIT\n") {
        Some("the client sent a PROXY header where the listener expects HTTP (see proxy_protocol)")
    } else {
        None
    }
}

/// Appends `reply` to `out` as the response to a request with `method`. Returns the number of body
/// bytes written.
pub(in crate::downstream) fn write_local_reply(
    out: &mut Vec<u8>,
    reply: &mut LocalReply,
    method: &Method,
    connection: ConnectionOption,
) -> u64 {
    reply.set_framing();
    let phrase = reply.status.canonical_reason().unwrap_or_default();
    write_status_line(out, reply.status, phrase.as_bytes());
    out.forward(&reply.headers, |_| true);
    write_head_end(out, connection);
    if method == Method::HEAD {
        return 0;
    }
    out.extend_from_slice(&reply.body);
    reply.body.len() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_reply_names_its_reason_and_is_complete() {
        let write = |method| {
            let mut reply = LocalReply::error(ReplyReason::NoHealthyUpstream);
            reply.add_standard_headers("id", "now");
            let mut out = Vec::new();
            write_local_reply(&mut out, &mut reply, &method, ConnectionOption::Close);
            String::from_utf8(out).unwrap()
        };
        let response = write(Method::GET);
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 503 Service Unavailable\r\n"));
        assert!(head.contains(
            "proxy-status: skein; error=destination_unavailable; details=\"no healthy upstream\""
        ));
        assert!(head.contains("x-request-id: id") && head.ends_with("connection: close"));
        assert!(head.contains(&format!("content-length: {}\r\n", body.len())));
        assert!(write(Method::HEAD).ends_with("\r\n\r\n"));
    }
}
