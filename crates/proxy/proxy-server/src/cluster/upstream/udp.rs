//! Opens the upstream socket of a UDP session, within the cluster's connection limit, and judges
//! an endpoint by its replies.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket as StdUdpSocket};
use std::rc::Rc;

use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::Upstream;
use crate::cluster::outlier::counters::AttemptOutcome;
use crate::cluster::pool::OpenConnection;
use crate::cluster::shared::Permit;
use crate::stats::flags::ResponseFlag;

/// How many sessions with a reply are outweighed by one that a working endpoint left without.
const IGNORED_SESSION_WEIGHT: u8 = 4;

/// A UDP socket connected to one endpoint. It counts as a connection until it is dropped.
#[derive(Debug)]
pub(crate) struct UpstreamSocket {
    pub(crate) socket: UdpSocket,
    _permit: Permit,
    _active: OpenConnection,
}

/// Opens a socket to the endpoint at this index. Fails instead of waiting at the connection limit.
pub(crate) fn open_udp(
    upstream: &Rc<Upstream>,
    endpoint: usize,
) -> Result<UpstreamSocket, ResponseFlag> {
    let counters = upstream.counters();
    let Some(permit) = upstream.shared.connection_permit(&upstream.cluster.limits) else {
        counters.connection_overflows.increment();
        return Err(ResponseFlag::UpstreamOverflow);
    };
    counters.connections.increment();
    let address = upstream.endpoints[endpoint].address;
    let socket = match upstream.shared.dialer.is_granted(address, None) {
        true => connect(address),
        false => Err(io::ErrorKind::PermissionDenied.into()),
    };
    let socket = socket.map_err(|error| {
        if lifecycle::is_exhausted(&error) {
            counters.connection_overflows.increment();
            return ResponseFlag::UpstreamOverflow;
        }
        counters.connect_failures.increment();
        tracing::debug!(%error, "failed to open an upstream UDP socket");
        ResponseFlag::UpstreamConnectFailure
    })?;
    Ok(UpstreamSocket {
        socket,
        _permit: permit,
        _active: OpenConnection::new(upstream.shared.clone(), upstream.worker),
    })
}

impl Upstream {
    /// Records any datagram from the endpoint at this index.
    pub(crate) fn record_datagram(&self, endpoint: usize, now: Instant) {
        self.attempts(endpoint)
            .datagrams
            .note_reply(self.worker, now);
    }

    /// Records the first reply of a session that started at `started`.
    pub(crate) fn record_first_reply(&self, endpoint: usize, started: Instant) {
        self.shared.reply_expectation.raise();
        self.record_response(endpoint, 200, started);
    }

    /// Records that a session has had no reply at all since it started at `started`. Returns whether
    /// that counts as a failure, which it does only if the cluster's sessions usually get one.
    pub(crate) fn record_no_first_reply(&self, endpoint: usize, started: Instant) -> bool {
        let (expectation, replies) = (
            &self.shared.reply_expectation,
            &self.attempts(endpoint).datagrams,
        );
        if replies.has_replied_after(started) {
            expectation.lower(IGNORED_SESSION_WEIGHT);
            return false;
        }
        if expectation.is_expected() {
            return self.record_missing_reply(endpoint, started);
        }
        // An endpoint that has been down from the start says nothing about the protocol.
        if replies.has_ever_replied() {
            expectation.lower(1);
        }
        false
    }

    /// Records that the reply to a datagram of the time `sent` is overdue. Returns whether that
    /// counts as a failure, which it does only if the endpoint has replied to no other since.
    pub(crate) fn record_missing_reply(&self, endpoint: usize, sent: Instant) -> bool {
        let (replies, now) = (&self.attempts(endpoint).datagrams, Instant::now());
        if replies.has_replied_after(sent) {
            return false;
        }
        replies.note_missed(now);
        if replies.has_stopped(now) {
            self.endpoints[endpoint].backoff.record(false);
        }
        self.record_failure(endpoint, AttemptOutcome::LocalFailure, || now - sent);
        true
    }
}

fn connect(address: SocketAddr) -> io::Result<UdpSocket> {
    let any = match address {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
    };
    let socket = StdUdpSocket::bind(any)?;
    socket.set_nonblocking(true)?;
    socket.connect(address)?;
    UdpSocket::from_std(socket)
}
