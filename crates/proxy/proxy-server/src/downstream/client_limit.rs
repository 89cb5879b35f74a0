//! Enforces a listener's `connections_per_client`.

use std::net::SocketAddr;

use proxy_filters::{CountPermit, client_network};

use crate::context::{Worker, WorkerListener};
use crate::downstream::verdict::log_connection;
use crate::stats::flags::ResponseFlag;

/// The client is at its limit. The rejection has been counted and logged.
#[derive(Debug)]
pub(crate) struct TooManyConnections;

/// Counts a new connection until the permit is dropped. A client without a limit needs no permit.
pub(crate) fn admit_client(
    worker: &Worker,
    listener: &WorkerListener,
    peer: SocketAddr,
) -> Result<Option<CountPermit>, TooManyConnections> {
    let (active, routing) = (listener.active(), worker.routing());
    let Some(max) = active
        .config
        .connections_max(peer.ip(), &routing.config.defaults)
    else {
        return Ok(None);
    };
    // By name, so that the count survives config changes and covers all sockets of the listener.
    let key = (&active.config.name, client_network(peer.ip()));
    let permit = worker.client_connections.acquire(key, max);
    if permit.is_none() {
        log_connection(
            worker,
            listener,
            peer,
            Some(ResponseFlag::RateLimited),
            None,
        );
        return Err(TooManyConnections);
    }
    Ok(permit)
}
