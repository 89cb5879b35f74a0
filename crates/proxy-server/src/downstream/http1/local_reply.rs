//! Answers that nobody else gave: what the proxy tells a client by itself.
//!
//! Owns how they are sent, counted and logged. Never says what went wrong (that is `answer`).

use http::Method;
use proxy_config::compiled::AccessLog;
use rand::RngExt as _;
use tokio::time::Instant;

use super::{Downstream, LINGER, Next};
use crate::http::forward::headers::ConnectionOption;
use crate::http::pipeline::asked_connection;
use crate::http::reply::reason::{ReplyReason, write_answer};
use crate::http::request::forwarded::new_request_id;
use crate::http::request::record::{Record, log};
use crate::protocol::http1::RequestHead;

impl Downstream {
    /// Sends an answer of our own; what comes next.
    pub(super) async fn answer(
        &mut self,
        reason: ReplyReason,
        received: bool,
        record: &mut Record<'_>,
    ) -> Next {
        let refusal = reason.refusal();
        if let Some(refusal) = refusal {
            let serving = self.slot.active();
            serving.counters(self.slot.worker).rejected[refusal.index()].increment();
        }
        // Behind a CONNECT that failed comes perhaps what is no request.
        let is_plain = refusal.is_none() && self.head.method != Method::CONNECT;
        let connection = self.connection_after(is_plain && received);
        if record.request_id.is_empty() {
            // What is refused this early has none of its own.
            record.request_id = new_request_id(self.worker.rng().random());
        }
        record.status = reason.status().as_u16();
        record.connection = connection;
        {
            let mut clock = self.worker.clock();
            self.writer.body_bytes += write_answer(
                &mut self.writer.pending,
                reason,
                &self.head.method,
                &record.request_id,
                (connection, clock.date()),
                &record.changes,
            );
        }
        self.send_own(connection).await
    }

    /// Sends what the route answers by itself; what comes next.
    pub(super) async fn answer_own(&mut self, received: bool, record: &mut Record<'_>) -> Next {
        let connection = self.connection_after(received);
        record.connection = connection;
        if let Some(own) = &record.own {
            record.status = own.status();
            let mut clock = self.worker.clock();
            let end = (connection, clock.date());
            let out = &mut self.writer.pending;
            self.writer.body_bytes += own.write(
                out,
                &self.head.method,
                &record.request_id,
                end,
                &record.changes,
            );
        }
        self.send_own(connection).await
    }

    /// What the client is told about its connection by an answer of our own.
    fn connection_after(&self, stays: bool) -> ConnectionOption {
        if stays && !self.slot.is_draining() {
            asked_connection(&self.head)
        } else {
            ConnectionOption::Close
        }
    }

    /// Sends an answer of our own that is pending.
    async fn send_own(&mut self, connection: ConnectionOption) -> Next {
        let limit = Instant::now() + LINGER;
        let flushed = self.timer.until(|| Some(limit), self.writer.flush()).await;
        match (flushed, connection) {
            (Ok(Ok(())), ConnectionOption::Close) => Next::Linger,
            (Ok(Ok(())), _) => Next::Request,
            _ => Next::Close,
        }
    }

    /// Answers what is no request.
    pub(super) async fn refuse(&mut self, reason: ReplyReason) {
        let serving = self.slot.active();
        let counters = serving.counters(self.slot.worker);
        counters.requests.increment();
        let mut record = Record::new(Instant::now());
        record.blame(reason.flag(), reason.details());
        self.head = RequestHead::default();
        self.answer(reason, false, &mut record).await;
        record.sent = std::mem::take(&mut self.writer.body_bytes);
        let now = Instant::now();
        record.count(counters, now);
        if self.worker.routing().config.defaults.access_log == AccessLog::Json {
            log(
                &self.worker,
                &self.slot,
                self.peer,
                (&self.head, &record, now),
            );
        }
    }
}
