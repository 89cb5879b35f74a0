//! `skein.report.v1.Holders`: authorizes a request of `skein restart`, and passes it to a node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control_api::report::holders_server::Holders;
use control_api::report::{RestartRequest, RestartResponse};
use mesh_report::report::{ReportRequest, Restart, Traffic};
use model::{CONFIG_PREFIX, NodeName};
use node_config::history::{Access, Author};
use node_mesh::reports::Reporters;
use parking_lot::Mutex;
use proxy_config::ResourceId;
use store_api::verdict::Proposed;
use store_mvcc::Caller;
use store_server::{StoreServer, caller_of};
use tonic::{Request, Response, Status};

/// How long a node keeps a request.
const REQUEST_LIFETIME: Duration = Duration::from_secs(10);
/// A node that does not report must not delay a restart for longer.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);
/// The most requests that are remembered. Each repetition of a further one is audited.
const RECENT_MAX: usize = 1024;
/// The size of a holder's id.
const HOLDER_BYTES_MAX: usize = 1024;

/// Serves `skein restart` through one server.
#[derive(Clone)]
pub(crate) struct HolderService {
    server: StoreServer,
    reporters: Reporters,
    recent: Arc<Mutex<Vec<Accepted>>>,
}

struct Accepted {
    caller: Caller,
    request: RestartRequest,
    time: Instant,
}

impl HolderService {
    pub(crate) fn new(server: StoreServer, reporters: Reporters) -> Self {
        Self {
            server,
            reporters,
            recent: Arc::default(),
        }
    }

    /// The calls to each instance of `service`, since an agent cannot ask other nodes for them.
    async fn survey(&self, service: &ResourceId) -> BTreeMap<String, Traffic> {
        let request = ReportRequest {
            instances: true,
            ..ReportRequest::default()
        };
        let fetching = tokio::time::timeout(SURVEY_TIMEOUT, self.reporters.all(&request));
        let reports = fetching.await.unwrap_or_default().reports.into_values();
        let (name, mut all) = (service.name.to_string(), BTreeMap::<_, Traffic>::new());
        for (id, counters) in reports
            .filter_map(|it| it.instances)
            .flat_map(|it| it.served)
        {
            for call in counters.calls.iter().filter(|it| *it.service == *name) {
                all.entry(id.clone()).or_default().add(&call.traffic);
            }
        }
        all
    }

    async fn send(
        &self,
        service: &ResourceId,
        node: NodeName,
        request: &RestartRequest,
        author: &Author,
    ) -> Result<(), Status> {
        let restart = Restart {
            service: request.service.clone(),
            id: request.holder.clone(),
            restarts: request.restarts,
            is_forced: request.force,
            retries: request.retry,
            skips_traffic_check: request.skip_traffic_check,
            author: Some(author.to_string()),
            calls: self.survey(service).await,
        };
        let request = ReportRequest {
            restart: Some(Box::new(restart)),
            ..ReportRequest::default()
        };
        let mut fetched = self
            .reporters
            .named(std::slice::from_ref(&node), &request)
            .await;
        let Some(report) = fetched.reports.remove(&node) else {
            let reason = fetched.missing.remove(&node).unwrap_or_default();
            return Err(Status::unavailable(format!("skein: {node} {reason}")));
        };
        let refusal = match report.restart {
            Some(Ok(())) => return Ok(()),
            Some(Err(reason)) => format!("skein: {node} refuses the restart: {reason}"),
            None => format!("skein: {node} cannot restart instances; upgrade it to 0.4"),
        };
        Err(Proposed::No.mark(Status::failed_precondition(refusal)))
    }

    /// Returns whether the request is a repetition, which the audit log omits. A client must not be
    /// able to claim that.
    fn remember(&self, caller: Caller, request: RestartRequest) -> bool {
        let (mut recent, time) = (self.recent.lock(), Instant::now());
        recent.retain(|it| it.time.elapsed() < REQUEST_LIFETIME);
        if let Some(known) = recent
            .iter_mut()
            .find(|it| it.caller == caller && it.request == request)
        {
            known.time = time;
            return true;
        }
        if recent.len() < RECENT_MAX {
            recent.push(Accepted {
                caller,
                request,
                time,
            });
        }
        false
    }
}

impl Holders for HolderService {
    async fn restart(
        &self,
        call: Request<RestartRequest>,
    ) -> Result<Response<RestartResponse>, Status> {
        let deadline = self.server.leader_deadline(call.metadata());
        let author = Author::of(call.extensions(), "");
        let (caller, request) = (caller_of(&call), call.into_inner());
        let (service, node) = target(&request).ok_or_else(|| {
            let message = "skein: invalid service, node or holder; use those of `skein services`";
            Proposed::No.mark(Status::invalid_argument(message))
        })?;
        // Linearizable, because no later check follows.
        let image = self.server.linearizable_image(deadline).await?;
        Access::new(&image, &caller).check_control("a restart", &service.key())?;
        Box::pin(self.send(&service, node, &request, &author)).await?;
        let repeated = self.remember(caller, request);
        Ok(Response::new(RestartResponse { repeated }))
    }
}

fn target(request: &RestartRequest) -> Option<(ResourceId, NodeName)> {
    let (namespace, name) = request.service.split_once('/')?;
    let service = ResourceId::from_key(&format!("{CONFIG_PREFIX}{namespace}/Service/{name}"))?;
    let node = request.node.parse().ok()?;
    (request.holder.len() <= HOLDER_BYTES_MAX).then_some((service, node))
}
