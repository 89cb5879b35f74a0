//! One renewal of a lease.
//!
//! The client's failover waits for a share of its deadline, which is unrelated to the TTL. So
//! keep-alives are hedged instead: while one endpoint has not responded, the next gets one too.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use store_api::errors;
use store_api::etcdserverpb::LeaseKeepAliveRequest;
use store_api::etcdserverpb::lease_client::LeaseClient;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::client::Client;
use crate::endpoint::Endpoint;
use crate::error::{ClientError, is_retryable_read, reason, timeout_reason};
use crate::outage::FAILOVER_MAX;

/// Another endpoint is tried after the TTL divided by this, but at most [`HEDGE_DELAY_MAX`].
const HEDGES_PER_TTL: u32 = 15;
const HEDGE_DELAY_MAX: Duration = Duration::from_millis(500);
/// With this many attempts in flight, the next waits until one has ended.
const ATTEMPTS_MAX: usize = 32;
/// An attempt may take this long, or the client's deadline if that is longer.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// tokio's timers do not count a suspend, so the second clock is read at least this often.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// A second clock, which keeps running while the machine is suspended.
pub(crate) type Clock = fn() -> Duration;
pub(crate) const NO_CLOCK: Clock = || Duration::ZERO;

/// A grant or a keep-alive. Once acknowledged, it guarantees the lease for `ttl` from its sending.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Renewal {
    pub(crate) ttl: Duration,
    pub(crate) sent: Instant,
    pub(crate) sent_by_clock: Duration,
    clock: Clock,
}

impl Renewal {
    pub(crate) fn now(ttl: Duration, clock: Clock) -> Self {
        Self {
            ttl,
            sent: Instant::now(),
            sent_by_clock: clock(),
            clock,
        }
    }

    /// Takes the TTL from the store's response.
    pub(crate) fn acknowledged(self, seconds: i64) -> Self {
        let ttl = Duration::from_secs(seconds.max(1).unsigned_abs());
        Self { ttl, ..self }
    }

    pub(crate) fn age(self) -> Duration {
        self.sent
            .elapsed()
            .max((self.clock)().saturating_sub(self.sent_by_clock))
    }

    pub(crate) async fn sleep_until_age(self, age: Duration) {
        while self.age() < age {
            sleep(age.saturating_sub(self.age()).min(CLOCK_INTERVAL)).await;
        }
    }
}

/// Tries until the lease is renewed or gone, or the store keeps refusing this client. Calls
/// `on_outage` once if that takes longer than a failover.
pub(super) async fn renew(
    client: &Client,
    id: i64,
    previous: Renewal,
    on_outage: impl FnOnce(ClientError),
) -> Result<Renewal, ClientError> {
    let (endpoints, started) = (client.endpoints(), Instant::now());
    let mut ticks = interval(HEDGE_DELAY_MAX.min(previous.ttl / HEDGES_PER_TTL));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut attempts, mut round) = (FuturesUnordered::new(), Vec::<usize>::new());
    let (mut reasons, mut on_outage) = (BTreeMap::<usize, String>::new(), Some(on_outage));
    let mut refused_at = None;
    loop {
        let (index, result): (usize, Result<Renewal, Status>) = tokio::select! {
            biased;
            Some(ended) = attempts.next() => ended,
            _ = ticks.tick() => {
                if let Some(report) = on_outage.take_if(|_| started.elapsed() >= FAILOVER_MAX) {
                    report(unavailable(client, &reasons));
                }
                if round.is_empty() {
                    round.extend(endpoints.order());
                }
                if attempts.len() < ATTEMPTS_MAX {
                    attempts.push(attempt(client, round.remove(0), id, previous));
                }
                continue;
            }
        };
        let status = match result {
            Ok(renewal) => {
                endpoints.prefer(index);
                return Ok(renewal);
            }
            Err(status) => status,
        };
        // A server that is catching up may refuse valid credentials.
        if status.code() == Code::NotFound
            || (is_refusal(&status)
                && refused_at.get_or_insert_with(Instant::now).elapsed() >= FAILOVER_MAX)
        {
            return Err(ClientError::from_status(&status));
        }
        endpoints.get(index).redial_if_leaderless(status.message());
        reasons.insert(index, reason(&status));
    }
}

fn unavailable(client: &Client, reasons: &BTreeMap<usize, String>) -> ClientError {
    let tried = client.endpoints().order().map(|index| {
        let reason = reasons.get(&index).map_or("no response", String::as_str);
        client.endpoints().get(index).tried(reason.to_owned())
    });
    ClientError::Unavailable {
        tried: tried.collect(),
    }
}

fn is_refusal(status: &Status) -> bool {
    use Code::{Cancelled, DeadlineExceeded, ResourceExhausted, Unknown};
    !is_retryable_read(status)
        && !matches!(
            status.code(),
            Cancelled | DeadlineExceeded | ResourceExhausted | Unknown
        )
}

async fn attempt(
    client: &Client,
    index: usize,
    id: i64,
    previous: Renewal,
) -> (usize, Result<Renewal, Status>) {
    let endpoint = client.endpoints().get(index).clone();
    let renewal = Renewal::now(previous.ttl, previous.clock);
    let limit = client.options().deadline.max(ATTEMPT_TIMEOUT_MIN);
    let call = async {
        let deadline = renewal.sent + limit;
        match keep_alive(client, &endpoint, id, deadline, false).await {
            Err(status) if client.authenticator().should_refresh(&status) => {
                keep_alive(client, &endpoint, id, deadline, true).await
            }
            result => result,
        }
    };
    let result = match timeout(limit, Box::pin(call)).await {
        Ok(Ok(seconds)) if seconds > 0 => Ok(renewal.acknowledged(seconds)),
        Ok(Ok(_)) => Err(errors::lease_not_found()),
        Ok(Err(status)) => Err(status),
        Err(_elapsed) => Err(Status::unavailable(timeout_reason(limit))),
    };
    (index, result)
}

/// Returns the TTL in seconds.
async fn keep_alive(
    client: &Client,
    endpoint: &Endpoint,
    id: i64,
    deadline: Instant,
    refresh: bool,
) -> Result<i64, Status> {
    let message = tokio_stream::once(LeaseKeepAliveRequest { id });
    let mut request = client
        .authenticator()
        .request(endpoint, deadline, refresh, message)
        .await?;
    request
        .metadata_mut()
        .insert("hasleader", MetadataValue::from_static("true"));
    let responses = LeaseClient::new(endpoint.channel())
        .lease_keep_alive(request)
        .await?;
    let response = responses.into_inner().message().await?;
    Ok(response.ok_or_else(errors::stopped)?.ttl)
}
