//! An agent's end of `Reporting.Attach`: a stream to every server, on which it sends its report
//! when that server asks.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::time::Duration;

use control_api::report::ReportReply;
use control_api::report::reporting_client::ReportingClient;
use futures_util::TryStreamExt as _;
use tls::Dialer;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

use super::local::LocalReports;
use crate::trust::identity::local::LocalIdentity;

/// The time for the TCP and TLS handshakes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often an idle connection is pinged, and how long the server has to respond.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// The wait after a stream ends. It doubles while streams keep failing.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(4);
/// The calls of one server that are served at once, so that checkups and replays delay no report.
const CALLS_MAX: usize = 16;

/// Keeps a stream open to each server in the agent's trust document. Never returns.
pub(crate) async fn attach_to_servers(identity: LocalIdentity, local: LocalReports) {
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
                tasks.spawn(stay_attached(server, dialer, local.clone()))
            });
        }
        while tasks.try_join_next().is_some() {}
        // `identity` keeps the sender alive.
        let _ = trust.changed().await;
    }
}

async fn stay_attached(server: String, dialer: Dialer, local: LocalReports) {
    let mut delay = RETRY_DELAY;
    loop {
        let started = Instant::now();
        if let Err(error) = serve(&server, dialer.clone(), &local).await {
            // The feed reports servers that cannot be reached.
            tracing::debug!(server, fault = %error, "the stream for reports ended");
        }
        if started.elapsed() > RETRY_DELAY_MAX {
            delay = RETRY_DELAY;
        }
        sleep(delay.mul_f64(rand::random_range(0.5..=1.0))).await;
        delay = RETRY_DELAY_MAX.min(delay * 2);
    }
}

/// Responds to the calls of `server` until the stream ends.
async fn serve(
    server: &str,
    dialer: Dialer,
    local: &LocalReports,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let endpoint = Endpoint::from_shared(format!("http://{server}"))?
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE);
    let channel = timeout(CONNECT_TIMEOUT, endpoint.connect_with_connector(dialer)).await??;
    let (replies, outgoing) = mpsc::channel(1);
    let mut client = ReportingClient::new(channel);
    let response = client.attach(ReceiverStream::new(outgoing)).await?;
    let (calls, replies) = (response.into_inner(), &replies);
    let served = calls.try_for_each_concurrent(CALLS_MAX, |call| async move {
        let mut reply = ReportReply {
            id: call.id,
            ..ReportReply::default()
        };
        match local.respond(call.parts).await {
            Ok(report) => reply.report = report,
            Err(error) => reply.error = format!("it {error}"),
        }
        replies
            .send(reply)
            .await
            .map_err(|_| tonic::Status::cancelled("the stream is closed"))
    });
    Ok(served.await?)
}
