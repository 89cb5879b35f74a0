//! Surveys the mesh in the background, for the overview, the events, the log and the metric.
//!
//! Every server does so by itself, so the list needs neither a quorum nor a leader. An agent
//! surveys only itself.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_report::doctor::{Facts, Refusal, examine};
use mesh_report::event::Event;
use mesh_report::merge;
use mesh_report::problem::{Code, Severity};
use model::ConfigRevision;
use node_base::blocking;
use node_base::state::event_log::EventLog;

use crate::views::confirmation;
use crate::views::context::{Context, ViewSources};
use crate::views::survey::{self, Measurements, fetch_checkups, fetch_vitals};

/// The time between surveys, and how much each node and each other entry adds to it.
const INTERVAL: Duration = Duration::from_secs(5);
const INTERVAL_PER_NODE: Duration = Duration::from_millis(20);
const INTERVAL_PER_ENTRY: Duration = Duration::from_millis(1);
/// Ports are dialed after this many surveys, and in each one while a dial shows a problem.
const SURVEYS_PER_DIAL: u32 = 12;
/// The most nodes that dial each other. `skein doctor` includes all.
const DIALED_NODES_MAX: usize = 200;
/// The longest time for which the certificates that cover the config's domains are not read again.
const DOMAINS_LIFETIME: Duration = Duration::from_secs(60);

/// What one survey hands to the next.
#[derive(Default)]
struct Monitor {
    until_dial: u32,
    /// Selects the paths to dial. It is kept while one is blocked, so that the problem stays open.
    rotation: u16,
    /// With the version and the time at which they were found.
    uncovered_domains: Option<(ConfigRevision, Instant, Vec<Refusal>)>,
}

/// Never returns.
pub(super) async fn run(sources: Arc<ViewSources>, events: EventLog) {
    let surveys = Box::pin(survey_repeatedly(Arc::clone(&sources), events));
    tokio::join!(surveys, sources.symptoms.follow_quorum());
}

async fn survey_repeatedly(sources: Arc<ViewSources>, events: EventLog) {
    let mut monitor = Monitor {
        until_dial: SURVEYS_PER_DIAL,
        ..Monitor::default()
    };
    let mut is_repeated = false;
    loop {
        let started = tokio::time::Instant::now();
        let (reporters, shared) = (sources.reporters.including_unseen(), Arc::clone(&sources));
        let context = Arc::new(blocking::run(move || Context::new(&shared)).await);
        // `doctor` may have found the blocked port, and only a dial shows that it has opened.
        let is_due = monitor.until_dial == 0 || !sources.status.surveyed.lock().blocked.is_empty();
        let dials = is_due && !sources.info.is_agent();
        let dialed_max = if dials { DIALED_NODES_MAX } else { 0 };
        let (vitals, checkups, xds) = tokio::join!(
            Box::pin(fetch_vitals(&reporters)),
            Box::pin(fetch_checkups(
                &reporters,
                &sources,
                &context,
                dialed_max,
                monitor.rotation
            )),
            Box::pin(sources.reporters.xds()),
        );
        let (vitals, origin) = (Arc::new(vitals), context.origin_of(&xds));
        // It holds an image of the store, whose memory would stay in use.
        drop(context);
        let measured = Measurements { vitals, checkups };
        is_repeated =
            !is_repeated && confirmation::wait_if_needed(&sources, &measured, started).await;
        if is_repeated {
            continue;
        }
        let (sources, events) = (Arc::clone(&sources), events.clone());
        let evaluate = move || {
            let (context, xds) = (
                Context::new(&sources),
                merge::xds(origin, &xds.reports, usize::MAX),
            );
            let facts = Facts {
                uncovered_domains: monitor.uncovered_domains(&context),
                ..survey::facts(&sources, &context, &measured, xds)
            };
            let problems = examine(&facts).problems;
            let needs_dials = [Code::PortBlocked, Code::SlowLink].map(Code::as_str);
            monitor.until_dial = match problems.iter().any(|it| needs_dials.contains(&&*it.code)) {
                true => 0,
                false => monitor
                    .until_dial
                    .checked_sub(1)
                    .unwrap_or(SURVEYS_PER_DIAL),
            };
            if monitor.until_dial > 0 {
                monitor.rotation = rand::random();
            }
            for event in sources.problems.update(problems, facts.time_ms) {
                log(&event);
                // A problem that ends on an agent may go on elsewhere.
                if !facts.is_agent {
                    events.record(event);
                }
            }
            (monitor, interval(&facts, &context))
        };
        let delay;
        (monitor, delay) = blocking::run(evaluate).await;
        tokio::time::sleep(delay).await;
    }
}

impl Monitor {
    fn uncovered_domains(&mut self, context: &Context) -> Vec<Refusal> {
        let revision = context
            .image
            .as_ref()
            .map(store_mvcc::Image::config_revision)
            .unwrap_or_default();
        self.uncovered_domains
            .take_if(|it| it.0 != revision || it.1.elapsed() > DOMAINS_LIFETIME);
        let find = || (revision, Instant::now(), survey::uncovered_domains(context));
        self.uncovered_domains.get_or_insert_with(find).2.clone()
    }
}

/// Grows with the work of a survey, so that its share of the CPU does not.
fn interval(facts: &Facts, context: &Context) -> Duration {
    let instances: usize = facts.services.iter().map(|it| 1 + it.instances.len()).sum();
    let entries =
        instances + facts.certificates.len() + context.active.compiled.config.clusters.len();
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    INTERVAL + INTERVAL_PER_NODE * count(facts.nodes.len()) + INTERVAL_PER_ENTRY * count(entries)
}

fn log(event: &Event) {
    let (code, subject) = (event.code.as_deref(), event.subject.as_str());
    match event.severity {
        Severity::Info => tracing::info!(code, subject, "problem ended"),
        _ => tracing::warn!(code, subject, reason = event.message, "problem began"),
    }
}
