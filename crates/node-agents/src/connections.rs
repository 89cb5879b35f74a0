//! An agent's connection to every server, which carries its reports and the relay.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use lifecycle::Backoff;
use node_mesh::reports::{self, LocalReports};
use node_trust::identity::local::LocalIdentity;
use tls::Dialer;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout};
use tonic::transport::Endpoint;

use crate::cells;

/// The time for the TCP and TLS handshakes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often an idle connection is pinged, and how long the server has to respond.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// The wait after a stream ends.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(4));
/// A connection that lasted this long resets the back-off.
const STABLE_AFTER: Duration = Duration::from_secs(4);

/// The users of each connection.
#[derive(Clone)]
pub struct Streams {
    pub reports: LocalReports,
    pub relay: Arc<cells::client::Client>,
}

/// Keeps a connection open to each server in the agent's trust document. Never returns.
pub async fn run(identity: LocalIdentity, streams: Streams) {
    let mut trust = identity.watch_trust();
    let mut tasks = JoinSet::new();
    let mut attached: BTreeMap<String, AbortHandle> = BTreeMap::new();
    loop {
        let current = trust.borrow_and_update().clone();
        let servers: BTreeSet<_> = current
            .client_addresses()
            .map(|it| it.to_string())
            .collect();
        attached.retain(|server, task| {
            let is_listed = servers.contains(server);
            if !is_listed {
                task.abort();
            }
            is_listed
        });
        for server in servers {
            attached.entry(server).or_insert_with_key(|server| {
                let (server, dialer) = (server.clone(), identity.dialer());
                tasks.spawn(stay_attached(server, dialer, streams.clone()))
            });
        }
        while tasks.try_join_next().is_some() {}
        // `identity` keeps the sender alive.
        let _ = trust.changed().await;
    }
}

async fn stay_attached(server: String, dialer: Dialer, streams: Streams) {
    let mut backoff = BACKOFF;
    loop {
        let started = Instant::now();
        if let Err(error) = serve(&server, dialer.clone(), &streams).await {
            // The feed reports servers that cannot be reached.
            tracing::debug!(server, fault = %error, "the connection for reports and the relay ended");
        }
        if started.elapsed() > STABLE_AFTER {
            backoff.reset();
        }
        backoff.wait().await;
    }
}

/// Returns when either stream ends.
async fn serve(
    server: &str,
    dialer: Dialer,
    streams: &Streams,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let endpoint = Endpoint::from_shared(format!("http://{server}"))?
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE);
    let channel = timeout(CONNECT_TIMEOUT, endpoint.connect_with_connector(dialer)).await??;
    tokio::select! {
        ended = reports::attach(channel.clone(), &streams.reports) => Ok(ended?),
        ended = streams.relay.exchange(server, channel) => Ok(ended?),
    }
}
