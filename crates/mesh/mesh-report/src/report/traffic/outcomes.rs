//! The counts that show whether traffic works, which a roll-out's stages are judged by.

use serde::{Deserialize, Serialize};

use super::is_default;

/// How requests, connections and handshakes ended.
///
/// A request, TCP connection or UDP session is in one of the first six counts. Only a UDP session
/// can be in two, because its endpoint turns out to be unreachable after it has opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Outcomes {
    /// 2xx, 304 and gRPC OK. Tunnels, TCP connections and UDP sessions count when they open.
    #[serde(skip_serializing_if = "is_default")]
    pub successes: u64,
    /// 3xx other than 304.
    #[serde(skip_serializing_if = "is_default")]
    pub redirects: u64,
    /// 4xx, the gRPC statuses that correspond to it, and denied or unroutable connections.
    #[serde(skip_serializing_if = "is_default")]
    pub client_errors: u64,
    /// 5xx, the gRPC statuses that correspond to it, and connections that reached no endpoint.
    #[serde(skip_serializing_if = "is_default")]
    pub errors: u64,
    /// Requests whose client gave up before a response.
    #[serde(skip_serializing_if = "is_default")]
    pub abandoned: u64,
    /// Responses below 400 that the upstream, a timeout or a filter broke off.
    #[serde(skip_serializing_if = "is_default")]
    pub cut_short: u64,
    /// Those errors that are service calls which did not reach the instance through its node.
    #[serde(skip_serializing_if = "is_default")]
    pub remote_errors: u64,
    /// Those client errors that are service calls which the instance's node denied.
    #[serde(skip_serializing_if = "is_default")]
    pub remote_denials: u64,
    /// Successful TLS handshakes with clients.
    #[serde(skip_serializing_if = "is_default")]
    pub handshakes: u64,
    /// TLS handshakes that were rejected, aborted or timed out.
    #[serde(skip_serializing_if = "is_default")]
    pub failed_handshakes: u64,
    /// Connections that lacked a valid PROXY header or a service identity.
    #[serde(skip_serializing_if = "is_default")]
    pub rejected_connections: u64,
    /// TCP connections and UDP sessions that opened.
    #[serde(skip_serializing_if = "is_default")]
    pub sessions: u64,
    /// Those sessions on which the upstream has sent anything.
    #[serde(skip_serializing_if = "is_default")]
    pub replied: u64,
    /// TCP connections and tunnels that an idle timeout or `max_stream_duration` closed.
    #[serde(skip_serializing_if = "is_default")]
    pub expired: u64,
    /// UDP datagrams that were sent to an endpoint.
    #[serde(skip_serializing_if = "is_default")]
    pub datagrams: u64,
    /// UDP datagrams that were received from an endpoint.
    #[serde(skip_serializing_if = "is_default")]
    pub datagram_replies: u64,
}

impl Outcomes {
    /// The number of requests, TCP connections and UDP sessions.
    pub fn total(&self) -> u64 {
        let counts = [
            self.successes,
            self.redirects,
            self.client_errors,
            self.errors,
            self.abandoned,
            self.cut_short,
        ];
        counts.into_iter().fold(0, u64::saturating_add)
    }

    pub(super) fn combine(&self, other: &Self, operation: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            successes: operation(self.successes, other.successes),
            redirects: operation(self.redirects, other.redirects),
            client_errors: operation(self.client_errors, other.client_errors),
            errors: operation(self.errors, other.errors),
            abandoned: operation(self.abandoned, other.abandoned),
            cut_short: operation(self.cut_short, other.cut_short),
            remote_errors: operation(self.remote_errors, other.remote_errors),
            remote_denials: operation(self.remote_denials, other.remote_denials),
            handshakes: operation(self.handshakes, other.handshakes),
            failed_handshakes: operation(self.failed_handshakes, other.failed_handshakes),
            rejected_connections: operation(self.rejected_connections, other.rejected_connections),
            sessions: operation(self.sessions, other.sessions),
            replied: operation(self.replied, other.replied),
            expired: operation(self.expired, other.expired),
            datagrams: operation(self.datagrams, other.datagrams),
            datagram_replies: operation(self.datagram_replies, other.datagram_replies),
        }
    }
}
