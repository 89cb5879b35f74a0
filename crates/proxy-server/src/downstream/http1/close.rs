//! How a connection ends, so that the client gets what was sent last.
//!
//! Owns the choice between closing, resetting and lingering. Never sends an answer.

use std::rc::Rc;

use tokio::time::Instant;

use super::{Downstream, LINGER, Next};
use crate::downstream::http2::{self, Http2Connection};
use crate::downstream::linger::linger;
use crate::http::forward::headers::ConnectionOption;
use crate::http::request::record::Record;
use crate::net::io::{reset, reunite};
use crate::net::proxy_protocol::AddressPair;
use crate::stats::flags::ResponseFlag;

impl Downstream {
    /// Ends the connection so that the client gets what was sent last.
    pub(super) async fn end(mut self, last: Next, accepted: Instant) {
        match last {
            // It only seems idle: it has yet to read an answer, and may ask for the next one meanwhile.
            Next::Close if self.slot.is_draining() && self.writer.has_unsent() => {
                self.linger().await;
            }
            // Without a word, what was sent last could have been cut short on the way.
            Next::Request | Next::Rest(_) | Next::Close if self.writer.needs_close_notify() => {
                let limit = Instant::now() + LINGER;
                let finish = self.writer.shutdown();
                let _ = self.timer.until(|| Some(limit), finish).await;
            }
            Next::Request | Next::Rest(_) | Next::Close => {}
            Next::Streams => {
                let about = (self.worker, self.slot);
                let ends = AddressPair {
                    client: self.peer,
                    local: self.reader.local_address(about.1.active().address),
                };
                let who = (ends, self.peer_text, self.is_tls, self.identity);
                let peer = Http2Connection::new(about, who, accepted);
                let io = reunite(self.reader, self.writer);
                http2::serve(Rc::new(peer), io, &mut self.timer).await;
            }
            Next::Reset => reset(self.reader, self.writer),
            Next::Linger => self.linger().await,
        }
    }

    async fn linger(mut self) {
        let wire = (self.reader, self.writer);
        linger(wire, LINGER, &self.slot, &mut self.timer).await;
    }
}

/// What comes after a response that was relayed. `may_send`: more may come from the client, though the answer
/// tells of an end.
pub(super) fn after(record: &Record<'_>, may_send: bool) -> Next {
    if record.broken_off {
        return if record.flag == Some(ResponseFlag::DownstreamTermination) {
            Next::Close
        } else {
            Next::Reset
        };
    }
    match record.connection {
        ConnectionOption::Close if may_send => Next::Linger,
        ConnectionOption::Close => Next::Close,
        ConnectionOption::KeepAlive | ConnectionOption::KeepAliveHttp10 => Next::Request,
    }
}
