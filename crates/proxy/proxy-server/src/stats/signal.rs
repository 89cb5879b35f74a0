//! The counters behind [`Outcomes`], which a roll-out's stages are judged by.

use mesh_report::report::Outcomes;

use super::counters::Counter;

/// Names a count of [`Outcomes`], which defines them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signal {
    Success,
    Redirect,
    ClientError,
    Error,
    Abandoned,
    CutShort,
    RemoteError,
    RemoteDenial,
    Handshake,
    FailedHandshake,
    RejectedConnection,
    Session,
    Replied,
    Expired,
    Datagram,
    DatagramReply,
}

/// One worker's counter for each [`Signal`].
#[derive(Debug, Default)]
pub(super) struct SignalCounters([Counter; Signal::DatagramReply as usize + 1]);

impl SignalCounters {
    #[inline]
    pub(super) fn count(&self, signal: Signal) {
        self.0[signal as usize].increment();
    }

    /// Each event has one signal, so a count adds up the signals that are special cases of it.
    pub(super) fn read(&self) -> Outcomes {
        let counts = self.0.each_ref().map(Counter::read);
        let count = |signal: Signal| counts[signal as usize];
        Outcomes {
            successes: count(Signal::Success) + count(Signal::Session),
            redirects: count(Signal::Redirect),
            client_errors: count(Signal::ClientError) + count(Signal::RemoteDenial),
            errors: count(Signal::Error) + count(Signal::RemoteError),
            abandoned: count(Signal::Abandoned),
            cut_short: count(Signal::CutShort),
            remote_errors: count(Signal::RemoteError),
            remote_denials: count(Signal::RemoteDenial),
            handshakes: count(Signal::Handshake),
            failed_handshakes: count(Signal::FailedHandshake),
            rejected_connections: count(Signal::RejectedConnection),
            sessions: count(Signal::Session),
            replied: count(Signal::Replied),
            expired: count(Signal::Expired),
            datagrams: count(Signal::Datagram),
            datagram_replies: count(Signal::DatagramReply),
        }
    }
}
