//! Opens connections to other members.
//!
//! Each purpose has its own connection, so that a heartbeat or a vote never waits behind a megabyte
//! of entries or a snapshot.

use std::time::Duration;

use rpc::{Channel, ChannelSettings};
use store_api::skeinpb::raft_client::RaftClient;
use tls::Dialer;

use crate::config::timings::Timings;

/// The maximum size of a peer message. Batches of entries, and any single entry, are far smaller.
pub(crate) const RAFT_MESSAGE_MAX: usize = 32 * 1024 * 1024;

/// An idle connection is pinged after this time.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);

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
    let settings = ChannelSettings {
        connect_timeout: timings.call(),
        ping_interval: KEEP_ALIVE_INTERVAL,
        ping_timeout: timings.call() * 3 / 2,
    };
    let channel = Channel::new(peer_addr, tls, settings)
        .map_err(|error| format!("invalid address `{peer_addr}`: {error}; use HOST:PORT"))?;
    Ok(RaftClient::new(channel)
        .max_decoding_message_size(RAFT_MESSAGE_MAX)
        .max_encoding_message_size(RAFT_MESSAGE_MAX))
}
