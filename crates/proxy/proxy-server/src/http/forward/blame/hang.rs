//! Finds out whether clients abandon their requests because the application hangs.
//!
//! An abandoned long poll looks like a hang, and any client can send one. So an abandoned request
//! only raises a suspicion. If the endpoint then responds to nothing else, a request of the node's
//! own settles it.

use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use proxy_config::compiled::{Caller, Cluster, UpstreamHttp};
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::{Endpoint, HangWatch, Upstream};
use crate::context::Worker;
use crate::http::forward::call::ping::Ping;
use crate::http::forward::request::UpstreamRequest;
use crate::http::request::record::RequestRecord;

/// A client that gives up sooner raises no suspicion.
const WAITED_MIN: Duration = Duration::from_secs(1);
/// How long a suspect must respond to nothing before it is pinged.
const QUIET_TIME: Duration = Duration::from_secs(5);
/// Also the least time between two pings.
/// How long after the abandoned request the first ping times out. It outlasts a long poll of 30 s, for an
/// application that has no quicker response.
const HANG_TIME: Duration = Duration::from_secs(40);
/// The least timeout of a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an endpoint is not suspected again after a ping has cleared it.
const CLEARED_TIME: Duration = Duration::from_secs(10);

/// Records that the client left before a response started.
#[cold]
pub(in crate::http::forward) fn record_abandoned(
    request: &UpstreamRequest<'_>,
    record: &RequestRecord<'_>,
) {
    let (context, upstream) = (request.context, request.upstream);
    let sent = context.upload.completed.get().unwrap_or(context.started);
    let waited = sent.elapsed();
    // The caller's node judges the instance that it has chosen.
    if waited < WAITED_MIN || context.upload.awaits_client() || request.instance.is_some() {
        return;
    }
    let Some(endpoint) = &record.endpoint else {
        return;
    };
    let index = position(upstream, endpoint);
    let Some(watch) = index.and_then(|index| upstream.record_abandoned(index, waited)) else {
        return;
    };
    let host = request.endpoint_host(endpoint);
    let suspect = Suspect {
        worker: Rc::downgrade(&context.connection.worker),
        cluster: upstream.configured.clone(),
        endpoint: endpoint.clone(),
        http: request.http(),
        host: host.unwrap_or(request.target.host).to_owned(),
        caller: context.connection.caller.clone(),
    };
    tokio::task::spawn_local(suspect.watch(watch, waited));
}

fn position(upstream: &Upstream, endpoint: &Rc<Endpoint>) -> Option<usize> {
    let mut endpoints = upstream.endpoints.iter();
    endpoints.position(|other| Rc::ptr_eq(other, endpoint))
}

/// An endpoint that may hang, and how the abandoned request reached it.
struct Suspect {
    worker: Weak<Worker>,
    cluster: Arc<Cluster>,
    endpoint: Rc<Endpoint>,
    http: UpstreamHttp,
    host: String,
    caller: Option<Caller>,
}

impl Suspect {
    /// Pings the endpoint until it responds to anything, fails in another way, or is removed.
    async fn watch(self, watch: HangWatch, waited: Duration) {
        let responses = watch.responses();
        let mut timeout = HANG_TIME
            .saturating_sub(waited + QUIET_TIME)
            .max(PING_TIMEOUT);
        let mut due = Instant::now() + QUIET_TIME;
        loop {
            sleep_until(due).await;
            due = Instant::now() + PING_TIMEOUT;
            if watch.responses() != responses {
                return;
            }
            if !self.ignores_ping(timeout).await || watch.responses() != responses {
                watch.refute();
                return sleep(CLEARED_TIME).await;
            }
            let Some((upstream, endpoint)) = self.locate() else {
                return;
            };
            watch.confirm(&upstream, endpoint, responses);
            timeout = PING_TIMEOUT;
        }
    }

    async fn ignores_ping(&self, timeout: Duration) -> bool {
        let Some(((upstream, endpoint), worker)) = self.locate().zip(self.worker.upgrade()) else {
            return false;
        };
        let ping = Ping {
            upstream: &upstream,
            endpoint,
            http: self.http,
            host: &self.host,
            identity: upstream.identity_for(self.caller.as_ref(), &worker.service_certificates),
        };
        ping.times_out(timeout).await
    }

    /// The latest upstream, and the endpoint's index in it.
    fn locate(&self) -> Option<(Rc<Upstream>, usize)> {
        let upstream = self.worker.upgrade()?.routing().upstream(&self.cluster)?;
        let index = position(&upstream, &self.endpoint)?;
        Some((upstream, index))
    }
}
