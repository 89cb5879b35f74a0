//! Reports this node's instances to a server while they restart, and passes the permits on.
//!
//! A node whose instances wait polls, which only reads. One that has no part in a restart calls
//! once for each version.

use std::collections::BTreeMap;
use std::time::Duration;

use control_api::service::restart_instance::{Health, Phase};
use control_api::service::restarts_client::RestartsClient;
use control_api::service::{CoordinateRequest, CoordinateResponse, ServiceName};
use futures_util::future::try_join_all;
use mesh_link::Session;
use mesh_report::view::InstanceHealth;
use node_trust::identity::local::LocalIdentity;
use proxy_config::compiled::ResourceName;
use service_settings::permit::has_failed;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::local::LocalSettings;
use crate::catalog::Catalog;

/// The time for one round of calls to one server.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The most Services in one round.
const ROUND_MAX: usize = 16;
/// The shortest time between two rounds.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// The interval grows with the wait, and thus with the number of nodes that wait.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(200);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The longest interval on a node whose waiting instance is down.
const POLL_INTERVAL_DOWN: Duration = Duration::from_secs(1);
/// How long a free permit is left to the unhealthy instances of other nodes.
const YIELD_TIME: Duration = Duration::from_secs(3);
/// A call that timed out may still acquire the permit, so the node calls again after this long.
const LATE_CALL_TIME: Duration = Duration::from_secs(30);

/// The task that obtains restart permits.
pub struct Coordinator {
    pub settings: LocalSettings,
    pub catalog: Catalog,
    pub identity: LocalIdentity,
    pub labels: BTreeMap<String, String>,
    pub generation: u64,
}

/// The calls about one Service.
struct Exchange {
    sent: CoordinateRequest,
    sent_at: Instant,
    /// When the instances or the version last changed.
    changed_at: Instant,
    /// Since when every response has shown the permit as free.
    free_since: Option<Instant>,
    /// When to call even if nothing changes.
    due: Option<Instant>,
}

impl Coordinator {
    /// Never returns.
    pub async fn run(self) {
        let mut exchanges = BTreeMap::<ResourceName, Exchange>::new();
        let mut sequence = 0;
        loop {
            let mut requests = self.settings.requests();
            exchanges.retain(|service, _| requests.contains_key(service));
            requests.retain(|service, now| exchanges.get(service).is_none_or(|it| it.is_due(now)));
            let mut round = Vec::from_iter(requests);
            round.sort_by_key(|(service, _)| exchanges.get(service).map(|it| it.sent_at));
            round.truncate(ROUND_MAX);
            if round.is_empty() {
                let is_busy = exchanges.values().any(|it| it.due.is_some());
                tokio::select! {
                    () = self.settings.changed() => {}
                    () = sleep(POLL_INTERVAL_MIN / 2), if is_busy => {}
                }
            } else {
                sequence += 1;
                for (service, request) in &mut round {
                    request.sequence = sequence;
                    self.complete(service, request, exchanges.get(service));
                }
                let result = self.call(&round).await;
                for (index, (service, request)) in round.into_iter().enumerate() {
                    let response = result.as_ref().map(|it| &it[index]);
                    match response {
                        Ok(response) => self.settings.accept(&service, &request, response),
                        Err(error) => self.settings.set_unavailable(&service, error),
                    }
                    let next = Exchange::after(exchanges.get(&service), request, response.ok());
                    exchanges.insert(service, next);
                }
            }
            sleep(BATCH_DELAY).await;
        }
    }

    fn complete(
        &self,
        service: &ResourceName,
        request: &mut CoordinateRequest,
        last: Option<&Exchange>,
    ) {
        request.service = Some(ServiceName {
            namespace: service.namespace.to_string(),
            name: service.name.to_string(),
        });
        request.node_labels.clone_from(&self.labels);
        request.generation = self.generation;
        let free_since = last
            .filter(|it| it.sent.version == request.version)
            .and_then(|it| it.free_since);
        let config = self.catalog.config();
        let mut listed = config
            .services
            .get(service)
            .into_iter()
            .flat_map(|it| self.catalog.instances_of(it));
        request.yields = free_since.is_none_or(|it| it.elapsed() < YIELD_TIME)
            && listed.any(|it| it.condition == InstanceHealth::Unhealthy);
    }

    async fn call(
        &self,
        round: &[(ResourceName, CoordinateRequest)],
    ) -> Result<Vec<CoordinateResponse>, String> {
        let call = |session: Session| {
            let calls = round
                .iter()
                .map(|it| coordinate(session.clone(), it.1.clone()));
            try_join_all(Vec::from_iter(calls))
        };
        self.identity.link().call_any(ATTEMPT_TIMEOUT, call).await
    }
}

impl Exchange {
    /// The state after a call, which has no `response` if it failed.
    fn after(
        last: Option<&Self>,
        sent: CoordinateRequest,
        response: Option<&CoordinateResponse>,
    ) -> Self {
        let now = Instant::now();
        let same_version = last.filter(|it| it.sent.version == sent.version);
        let unchanged = same_version.filter(|it| it.sent.instances == sent.instances);
        let changed_at = unchanged.map_or(now, |it| it.changed_at);
        let is_free = response.is_some_and(|it| it.waiting.is_empty());
        let free_since = is_free.then(|| same_version.and_then(|it| it.free_since).unwrap_or(now));
        let mut instances = sent.instances.iter();
        let limit =
            match instances.any(|it| it.phase() == Phase::Waiting && it.health() == Health::Down) {
                true => POLL_INTERVAL_DOWN,
                false => POLL_INTERVAL_MAX,
            };
        let interval = (changed_at.elapsed() / 8).clamp(POLL_INTERVAL_MIN, limit);
        let due = if response.is_none() || is_waiting(&sent) {
            Some(now + interval.mul_f64(rand::random_range(0.5..=1.0)))
        } else {
            let has_asked = last.is_some_and(|it| it.due.is_some());
            (has_asked && changed_at.elapsed() < LATE_CALL_TIME).then(|| now + LATE_CALL_TIME)
        };
        Self {
            sent,
            sent_at: now,
            changed_at,
            free_since,
            due,
        }
    }

    fn is_due(&self, request: &CoordinateRequest) -> bool {
        let takes_part = self.free_since.is_none()
            || is_waiting(request)
            || request.instances.iter().any(has_failed);
        request.version != self.sent.version
            || (takes_part && request.instances != self.sent.instances)
            || self.due.is_some_and(|due| due <= Instant::now())
    }
}

fn is_waiting(request: &CoordinateRequest) -> bool {
    request
        .instances
        .iter()
        .any(|it| it.phase() == Phase::Waiting)
}

async fn coordinate(
    session: Session,
    request: CoordinateRequest,
) -> Result<CoordinateResponse, Status> {
    let response = RestartsClient::new(session).coordinate(request).await?;
    Ok(response.into_inner())
}
