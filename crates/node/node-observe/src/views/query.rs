//! Dispatches a query to its view, and shares what views fetch from the nodes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_report::impact::Impacts;
use mesh_report::merge;
use mesh_report::report::ReportRequest;
use mesh_report::view::{Origin, ViewError, ViewName, Xds};
use node_base::blocking;
use node_base::state::event_log::EventLog;
use node_mesh::reports::Fetched;
use serde::Serialize;
use store_mvcc::Caller;
use tokio::sync::Semaphore;

use crate::views::cache::Cached;
use crate::views::context::{Context, ViewSources};
use crate::views::explain::Explainer;
use crate::views::parameters::Parameters;
use crate::views::snapshot::{self, Snapshot};
use crate::views::team::{self, Team};
use crate::views::topology::MeshTopology;
use crate::views::{
    certificates, config, confirmation, doctor, errors, events, explain, history, instances,
    monitor, overview, rollouts, services, traffic,
};

/// The most views that are built at once. Further queries wait.
const BUILDS_MAX: usize = 2;
/// The most queries in flight. Further ones are refused.
const QUERIES_MAX: usize = 256;
/// A failed request costs about as much to fetch as this many entries of a snapshot.
const FAILURE_ENTRIES: usize = 4;
/// The number of xDS clients in a view, unless the query has a limit.
const XDS_CLIENTS_DEFAULT: usize = 200;
/// How long a topology is kept if the config and the nodes stay the same.
const TOPOLOGY_LIFETIME: Duration = Duration::from_secs(300);

/// Serves every view. Cheap to clone.
#[derive(Clone)]
pub struct Views(Arc<Shared>);

/// A request for reports, with its result.
type Reports = (ReportRequest, Arc<Fetched>);

struct Shared {
    sources: Arc<ViewSources>,
    explainer: Explainer,
    queries: Semaphore,
    builds: Arc<Semaphore>,
    topology: Cached<MeshTopology>,
    snapshot: Cached<Snapshot>,
    errors: Cached<Reports>,
    certificates: Cached<Reports>,
    events: Cached<Reports>,
    services: Cached<Reports>,
    doctor: doctor::Examiner,
    team_errors: Cached<Reports>,
    team_doctor: Cached<Reports>,
}

/// One query in flight.
struct Query {
    shared: Arc<Shared>,
    context: Arc<Context>,
    parameters: Parameters,
}

impl Views {
    pub fn new(sources: ViewSources, explainer: Explainer) -> Self {
        Self(Arc::new(Shared {
            sources: Arc::new(sources),
            explainer,
            queries: Semaphore::new(QUERIES_MAX),
            builds: Arc::new(Semaphore::new(BUILDS_MAX)),
            topology: Cached::default(),
            snapshot: Cached::default(),
            errors: Cached::default(),
            certificates: Cached::default(),
            events: Cached::default(),
            services: Cached::default(),
            doctor: doctor::Examiner::default(),
            team_errors: Cached::default(),
            team_doctor: Cached::default(),
        }))
    }

    /// The task that keeps the list of problems current. It never returns.
    pub fn monitor(&self, events: EventLog) -> impl Future<Output = ()> + use<> {
        Box::pin(monitor::run(Arc::clone(&self.0.sources), events))
    }

    /// Lets failing store calls and reads, and the clients that fill the store, become problems.
    pub fn observe_store_server(&self, server: &store_server::StoreServer) {
        let symptoms = &self.0.sources.symptoms;
        *symptoms.calls.lock() = Some(server.calls());
        *symptoms.failed_reads.lock() = server.failed_reads();
        *symptoms.key_owners.lock() = Some(server.writer().key_owners());
    }

    /// The view as JSON. All work that grows with the mesh runs on the blocking pool.
    pub async fn query(
        &self,
        view: &str,
        parameters: Vec<(String, String)>,
    ) -> Result<Bytes, ViewError> {
        self.query_as(None, view, parameters).await
    }

    /// `team` limits the view to the namespaces that it may read.
    pub(super) async fn query_as(
        &self,
        team: Option<Caller>,
        view: &str,
        parameters: Vec<(String, String)>,
    ) -> Result<Bytes, ViewError> {
        let (shared, view) = (Arc::clone(&self.0), view.parse()?);
        let parameters = Parameters::new(view, parameters)?;
        if shared.sources.info.is_agent() && view != ViewName::Explain {
            return Err(ViewError::Unavailable(
                "an agent sees only itself; open a server's dashboard, or run `skein ui`".into(),
            ));
        }
        let _permit = self.0.queries.try_acquire().map_err(|_| {
            ViewError::Unavailable("too many queries are in flight; try again".into())
        })?;
        let context = blocking::run(move || Context::new(&shared.sources)).await;
        if let Some(node) = parameters.text("node").filter(|_| view != ViewName::Events) {
            context.check_node(node)?;
        }
        let query = Query {
            shared: Arc::clone(&self.0),
            context: Arc::new(context),
            parameters,
        };
        match team {
            Some(team) => Box::pin(query.dispatch_for_team(view, team)).await,
            None => Box::pin(query.dispatch(view)).await,
        }
    }
}

impl Query {
    async fn dispatch(self, view: ViewName) -> Result<Bytes, ViewError> {
        let shared = Arc::clone(&self.shared);
        match view {
            ViewName::Overview => {
                let snapshot = self.snapshot().await;
                let problems = shared.sources.problems.list();
                (self.build(move |it, _| Ok(overview::build(it, &snapshot, problems)))).await
            }
            ViewName::Graph => self.select(traffic::graph).await,
            ViewName::Top => self.select(traffic::top).await,
            ViewName::Endpoints => self.select(traffic::endpoints).await,
            ViewName::Errors => {
                let request = errors::request(&self.context, &self.parameters)?;
                let fetched = self.reports(&shared.errors, request).await;
                let origin = self.origin_of(&fetched);
                (self.build(move |_, it| errors::build(origin, &fetched, it))).await
            }
            ViewName::Certificates => {
                let request = certificates::request();
                let fetched = self.reports(&shared.certificates, request).await;
                let origin = self.origin_of(&fetched);
                (self.build(move |it, _| Ok(certificates::build(it, origin, &fetched, None)))).await
            }
            ViewName::Events => {
                let fetched = self.reports(&shared.events, events::request()).await;
                (self.build(move |context, it| events::build(context, &fetched, it))).await
            }
            ViewName::Services => {
                let request = services::request(&self.parameters)?;
                let fetched = self.reports(&shared.services, request).await;
                let origin = self.origin_of(&fetched);
                let catalog = shared.sources.services.clone();
                (self.build(move |context, it| {
                    services::build(context, &catalog, origin, &fetched, it)
                }))
                .await
            }
            ViewName::Doctor => Box::pin(self.doctor()).await,
            ViewName::Xds => {
                let xds = self.xds(self.parameters.limit(XDS_CLIENTS_DEFAULT)?).await;
                self.build(|_, _| Ok(xds)).await
            }
            ViewName::Instances => self.instances(None).await,
            ViewName::Config => self.build(config::build).await,
            ViewName::History => self.build(history::list).await,
            ViewName::Version => self.build(history::version).await,
            ViewName::Diff => self.build(history::diff).await,
            ViewName::Rollouts => self.build(|context, _| Ok(rollouts::build(context))).await,
            ViewName::Impact => Box::pin(self.impact()).await,
            ViewName::Explain => {
                (self
                    .build(move |context, it| explain::build(context, &shared.explainer, it, None)))
                .await
            }
        }
    }

    async fn dispatch_for_team(self, view: ViewName, caller: Caller) -> Result<Bytes, ViewError> {
        let shared = Arc::clone(&self.shared);
        match view {
            ViewName::Instances => self.instances(Some(caller)).await,
            ViewName::Top => {
                let all = self.snapshot().await;
                (self.build_for(caller, move |team, it| {
                    traffic::top(&all.within(&team.scope), it)
                }))
                .await
            }
            ViewName::Endpoints => {
                let all = self.snapshot().await;
                (self.build_for(caller, move |team, it| {
                    traffic::endpoints(&all.within(&team.scope), it)
                }))
                .await
            }
            ViewName::Errors => {
                let request = team::failures_request(&self.context);
                let fetched = self.reports(&shared.team_errors, request).await;
                let origin = self.origin_of(&fetched);
                (self.build_for(caller, move |team, it| team.errors(origin, &fetched, it))).await
            }
            ViewName::Certificates => {
                let request = certificates::request();
                let fetched = self.reports(&shared.certificates, request).await;
                let origin = self.origin_of(&fetched);
                (self.build_for(caller, move |team, _| {
                    Ok(team.certificates(origin, &fetched))
                }))
                .await
            }
            ViewName::Events => {
                let fetched = self.reports(&shared.events, events::request()).await;
                (self.build_for(caller, move |team, it| team.events(&fetched, it))).await
            }
            ViewName::Doctor => {
                let request = team::doctor_request();
                let fetched = self.reports(&shared.team_doctor, request).await;
                let origin = self.origin_of(&fetched);
                (self.build_for(caller, move |team, _| {
                    Ok(team.doctor(&shared.sources, origin, &fetched))
                }))
                .await
            }
            ViewName::Explain => {
                (self.build_for(caller, move |team, it| team.explain(&shared.explainer, it))).await
            }
            _ => Err(ViewError::Invalid(format!(
                "the view `{view}` needs permission to read all config"
            ))),
        }
    }

    async fn build_for<T: Serialize>(
        self,
        caller: Caller,
        view: impl FnOnce(&Team<'_>, &Parameters) -> Result<T, ViewError> + Send + 'static,
    ) -> Result<Bytes, ViewError> {
        (self.build(move |context, it| view(&Team::new(context, &caller)?, it))).await
    }

    async fn instances(self, team: Option<Caller>) -> Result<Bytes, ViewError> {
        let sources = Arc::clone(&self.shared.sources);
        let fetched = instances::fetch(&sources.reporters, &self.parameters).await?;
        (self.build(move |context, it| {
            instances::build(context, &sources.services, &fetched, it, team.as_ref())
        }))
        .await
    }

    async fn doctor(self) -> Result<Bytes, ViewError> {
        let shared = Arc::clone(&self.shared);
        let (sources, started) = (&shared.sources, tokio::time::Instant::now());
        let measure =
            || Box::pin((shared.doctor).measure(sources, &self.context, &self.parameters));
        let stranded = Box::pin(doctor::fetch_stranded(
            &sources.reporters,
            &self.context,
            &self.parameters,
        ));
        let (measured, stranded, xds) =
            tokio::join!(measure(), stranded, Box::pin(self.xds(usize::MAX)));
        let mut measured = measured?;
        if self.parameters.text("can_stop").is_none()
            && confirmation::wait_if_needed(sources, &measured, started).await
        {
            measured = measure().await?;
        }
        (self.build(move |_, it| {
            Ok(doctor::build(
                &shared.sources,
                &measured,
                &stranded,
                xds,
                it,
            ))
        }))
        .await
    }

    /// Not cached, because only the servers are asked, and a dry run should appear at once.
    async fn impact(self) -> Result<Bytes, ViewError> {
        let version = self.parameters.number("version")?;
        let (mut changes, fetched) = self.shared.sources.reporters.assessments().await;
        changes.retain(|it| version.is_none() || it.version == version);
        let origin = self.context.origin_of(&fetched);
        self.build(|_, _| Ok(Impacts { origin, changes })).await
    }

    /// Builds a view and serializes it.
    async fn build<T: Serialize>(
        self,
        view: impl FnOnce(&Context, &Parameters) -> Result<T, ViewError> + Send + 'static,
    ) -> Result<Bytes, ViewError> {
        // The work holds the permit, because it continues if the viewer disconnects.
        let permit = Arc::clone(&self.shared.builds).acquire_owned().await;
        blocking::run(move || {
            let _permit = permit;
            let view = view(&self.context, &self.parameters)?;
            Ok(serde_json::to_vec(&view)
                .expect("a view is plain data")
                .into())
        })
        .await
    }

    /// Builds a view that needs only the snapshot.
    async fn select<T: Serialize + 'static>(
        self,
        view: fn(&Snapshot, &Parameters) -> Result<T, ViewError>,
    ) -> Result<Bytes, ViewError> {
        let snapshot = self.snapshot().await;
        (self.build(move |_, parameters| view(&snapshot, parameters))).await
    }

    async fn snapshot(&self) -> Arc<Snapshot> {
        let load = async {
            let (topology, context) = (self.topology().await, Arc::clone(&self.context));
            let fetched = snapshot::fetch(&self.shared.sources.reporters, &topology).await;
            let log = self.shared.sources.reporters.local().traffic.clone();
            let merge = move || Snapshot::new(&context, &topology.topology, fetched, &log);
            let snapshot = blocking::run(merge).await;
            let lifetime = snapshot.lifetime();
            (snapshot, lifetime)
        };
        self.shared.snapshot.get(|_| true, Box::pin(load)).await
    }

    async fn topology(&self) -> Arc<MeshTopology> {
        let context = Arc::clone(&self.context);
        let load = async {
            let topology = blocking::run(move || MeshTopology::new(&context)).await;
            (topology, TOPOLOGY_LIFETIME)
        };
        let is_current = |topology: &MeshTopology| topology.is_current(&self.context);
        self.shared.topology.get(is_current, load).await
    }

    async fn reports(&self, cache: &Cached<Reports>, request: ReportRequest) -> Arc<Fetched> {
        let load = async {
            let fetched = self.shared.sources.reporters.all(&request).await;
            // Half the interval, so that a viewer's next poll never gets the same data.
            let lifetime = refresh(&fetched) / 2;
            ((request.clone(), Arc::new(fetched)), lifetime)
        };
        let reports = cache.get(|(cached, _)| *cached == request, load).await;
        Arc::clone(&reports.1)
    }

    /// Not cached, because only a few servers are asked, and a script may be waiting for an ACK.
    async fn xds(&self, limit: usize) -> Xds {
        let fetched = self.shared.sources.reporters.xds().await;
        let origin = self.context.origin_of(&fetched);
        blocking::run(move || merge::xds(origin, &fetched.reports, limit)).await
    }

    fn origin_of(&self, fetched: &Fetched) -> Origin {
        Origin {
            refresh_ms: refresh(fetched).as_millis() as u64,
            ..self.context.origin_of(fetched)
        }
    }
}

/// How often reports of this size are worth fetching.
fn refresh(fetched: &Fetched) -> Duration {
    let entries = fetched.reports.values().map(|report| {
        let counters = &report.counters;
        let series = counters.flows.len() + counters.endpoints.len() + counters.calls.len();
        let rows = report.events.len() + report.certificates.len() + report.observed.len();
        let instances = report.settings.len() + report.probes.len();
        series + rows + instances + report.failures.len() * FAILURE_ENTRIES
    });
    snapshot::lifetime(entries.sum())
}
