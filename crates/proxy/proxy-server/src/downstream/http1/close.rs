//! Ends an HTTP/1 connection so that the client still receives its last response: by closing,
//! lingering or resetting.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;

use super::{Http1Connection, Next};
use crate::downstream::http2::{self, Http2Connection};
use crate::downstream::linger::{LINGER, LINGER_MAX, linger};
use crate::http::request::record::RequestRecord;
use crate::net::io::{reset, reunite};
use crate::net::timer::earlier;
use crate::net::turn;
use crate::protocol::hop_by_hop::ConnectionOption;
use crate::stats::flags::ResponseFlag;

impl Http1Connection {
    /// Closes the connection according to `next`, or serves it as HTTP/2.
    pub(super) async fn finish(mut self, next: Next, accepted: Instant) {
        match next {
            // The client only seems idle: it is still reading a response, and may send another
            // request meanwhile.
            Next::Close if self.info.listener.is_draining() && self.writer.has_unsent() => {
                self.linger(LINGER).await;
            }
            // Without a TLS close_notify, the client cannot rule out a truncated response.
            Next::Request | Next::Park(_) | Next::Close if self.writer.needs_close_notify() => {
                let deadline = Instant::now() + LINGER;
                let shutdown = self.writer.shutdown();
                let _ = self.timer.until(|| Some(deadline), shutdown).await;
            }
            Next::Request | Next::Park(_) | Next::Close => {}
            Next::Http2 => {
                self.info.addresses.local = self.reader.local_address(self.info.addresses.local);
                let connection = Rc::new(Http2Connection::new(self.info, accepted));
                let stream = reunite(self.reader, self.writer);
                http2::serve(connection, stream, &mut self.timer).await;
            }
            Next::Reset => reset(self.reader, self.writer),
            // Many clients read no response until they have sent their whole upload.
            Next::Linger => self.linger(LINGER_MAX).await,
        }
    }

    /// Waits until the end of the last response is written. False if the client does not take it.
    pub(super) async fn settle(&mut self) -> bool {
        let (listener, routing) = (&self.info.listener, self.info.worker.routing());
        let timeout = listener.timeouts(&routing.config.defaults).stream_idle;
        let stalled = turn::now()
            .checked_add(timeout)
            .filter(|_| !timeout.is_zero());
        let deadline = || earlier(stalled, listener.drain_deadline());
        matches!(
            self.timer.until(deadline, self.writer.settle()).await,
            Ok(Ok(()))
        )
    }

    async fn linger(mut self, duration_max: Duration) {
        let listener = &self.info.listener;
        linger(
            self.reader,
            self.writer,
            duration_max,
            LINGER,
            listener,
            &mut self.timer,
        )
        .await;
    }
}

/// What to do after a relayed response. `may_be_sending` is whether more data may come from the
/// client even if the response announced a close.
pub(super) fn after_response(record: &RequestRecord<'_>, may_be_sending: bool) -> Next {
    if record.is_truncated {
        return match record.flag {
            Some(ResponseFlag::DownstreamTermination) => Next::Close,
            _ => Next::Reset,
        };
    }
    match record.connection {
        ConnectionOption::Close if may_be_sending => Next::Linger,
        ConnectionOption::Close => Next::Close,
        ConnectionOption::KeepAlive | ConnectionOption::KeepAliveHttp10 => Next::Request,
    }
}
