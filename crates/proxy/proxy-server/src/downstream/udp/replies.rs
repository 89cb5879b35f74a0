//! Tracks whether a UDP session is waiting for a reply.
//!
//! UDP does not say whether a datagram asks for one, so that is inferred from the traffic so far.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

/// A reply is overdue after this long.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// The exchanges after which a session is taken for one of requests and replies. A one-way protocol
/// over DTLS has up to three in its handshake.
const EXCHANGES_MIN: u64 = 4;
/// Beyond this many datagrams for each exchange, a session is a stream with occasional replies.
const DATAGRAMS_PER_EXCHANGE_MAX: u64 = 2;

/// A datagram whose reply is overdue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Overdue {
    /// The session has never had a reply, so only other sessions show whether one is expected.
    First(Instant),
    /// The session's datagrams usually get a reply.
    Usual(Instant),
}

/// The replies of one session.
#[derive(Debug, Default)]
pub(super) struct Replies {
    /// When the oldest datagram was sent that has had no reply, and has not been reported.
    waiting_since: Cell<Option<Instant>>,
    /// The replies that followed a datagram from the client.
    exchanges: Cell<u64>,
    /// The client's datagrams up to the last of those.
    answered: Cell<u64>,
}

impl Replies {
    pub(super) fn note_sent(&self, now: Instant) {
        if self.waiting_since.get().is_none() {
            self.waiting_since.set(Some(now));
        }
    }

    /// Notes a reply after the client has sent `datagrams` in all.
    pub(super) fn note_reply(&self, datagrams: u64) {
        self.waiting_since.set(None);
        if self.answered.replace(datagrams) != datagrams {
            self.exchanges.update(|exchanges| exchanges + 1);
        }
    }

    /// When the first reply is overdue. Later ones are judged when the client sends again.
    pub(super) fn first_deadline(&self) -> Option<Instant> {
        let since = self
            .waiting_since
            .get()
            .filter(|_| self.exchanges.get() == 0);
        since.map(|since| since + REPLY_TIMEOUT)
    }

    /// Takes the datagram that has waited for `timeout`, if it may have asked for a reply.
    pub(super) fn take_overdue(&self, now: Instant, timeout: Duration) -> Option<Overdue> {
        let since = self
            .waiting_since
            .get()
            .filter(|since| now >= *since + timeout)?;
        self.waiting_since.set(None);
        let exchanges = self.exchanges.get();
        if exchanges == 0 {
            return Some(Overdue::First(since));
        }
        let is_usual = exchanges >= EXCHANGES_MIN
            && self.answered.get() <= exchanges * DATAGRAMS_PER_EXCHANGE_MAX;
        is_usual.then_some(Overdue::Usual(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_missed_only_in_a_session_of_requests_and_replies() {
        let now = Instant::now();
        for (exchanges, datagrams_each, expected) in [
            (0, 1, Some(Overdue::First(now))),
            (3, 1, None),
            (4, 1, Some(Overdue::Usual(now))),
            (100, 10, None),
        ] {
            let replies = Replies::default();
            for exchange in 1..=exchanges {
                replies.note_sent(now);
                replies.note_reply(exchange * datagrams_each);
            }
            let later = now + REPLY_TIMEOUT;
            assert_eq!(replies.take_overdue(later, REPLY_TIMEOUT), None);
            replies.note_sent(now);
            assert_eq!(replies.take_overdue(now, REPLY_TIMEOUT), None);
            assert_eq!(replies.take_overdue(later, REPLY_TIMEOUT), expected);
            assert_eq!(replies.take_overdue(later, REPLY_TIMEOUT), None);
        }
    }
}
