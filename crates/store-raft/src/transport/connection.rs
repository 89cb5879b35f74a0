//! Opens connections to other members.
//!
//! Each purpose has its own connection, so that a heartbeat or a vote never waits behind a megabyte
//! of entries or a snapshot.

use std::time::Duration;

use store_api::skeinpb::raft_client::RaftClient;
use tls::Dialer;
use tonic::transport::{Channel, Endpoint};

use crate::config::timings::Timings;

/// The maximum size of a peer message. Batches of entries, and any single entry, are far smaller.
pub(crate) const RAFT_MESSAGE_MAX: usize = 32 * 1024 * 1024;

/// An idle connection is pinged after this time.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Large enough for a full pipeline to be in flight.
const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
/// The largest that HTTP/2 allows. h2 closes a connection once short DATA frames have cost half of
/// this, and never refunds those that arrive for a cancelled call. Memory is bounded by the stream
/// window.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Entries.
    Log,
    /// Heartbeats, on the control connection (see `links`).
    Heartbeat,
    /// Snapshots.
    Snapshot,
}

/// Creates a client that connects on first use and reconnects after a failure. A host name is
/// resolved for each connection, and with TLS the certificate is verified against it.
pub(super) fn connect(
    peer_addr: &str,
    tls: Option<&Dialer>,
    timings: &Timings,
) -> Result<RaftClient<Channel>, String> {
    let endpoint = Endpoint::from_shared(format!("http://{peer_addr}"))
        .map_err(|error| format!("invalid address `{peer_addr}`: {error}; use HOST:PORT"))?
        .connect_timeout(timings.call())
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(timings.call() * 3 / 2)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    let channel = match tls {
        None => endpoint.connect_lazy(),
        Some(dialer) => endpoint.connect_with_connector_lazy(dialer.clone()),
    };
    Ok(RaftClient::new(channel)
        .max_decoding_message_size(RAFT_MESSAGE_MAX)
        .max_encoding_message_size(RAFT_MESSAGE_MAX))
}
