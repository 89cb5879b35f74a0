//! The check of traffic and endpoints, for every protocol.
//!
//! Each node is judged by its own traffic, so an agent finds what the servers find for it. Errors
//! are charged to a cluster that is down, and otherwise to the virtual host or listener. An open
//! problem keeps its code while the errors last, because a new code would restart its alert's timer.

use std::collections::{BTreeMap, BTreeSet};

use super::check::{Check, failure_if, name_nodes};
use super::down_endpoints::DownEndpoints;
use super::error_rate::Series;
use super::facts::Facts;
use super::instances::{is_down, is_restarting};
use crate::cause::Cause;
use crate::merge::ERRORS_MIN;
use crate::problem::{Code, resource_subject};
use crate::report::{FlowErrors, Symptoms};
use crate::view::ServiceInstances;

/// A cluster is down after this many errors in a row, and until fewer than this share fail.
const DOWN_ERRORS: u64 = 10;
const DOWN_PERCENT: u64 = 25;
const LOOP_REMEDY: &str = "correct the upstream's address, which is that of a Listener";

/// What one node sees.
struct Seen {
    code: Code,
    /// `Kind/name` or `Kind/namespace/name`, as the node names it.
    resource: String,
    cause: String,
    /// The latest error of its traffic.
    last_error: Option<String>,
    remedy: &'static str,
    related: Vec<String>,
    /// The clusters whose endpoints are to blame.
    clusters: BTreeSet<String>,
    /// Whether it is a cluster that has a healthy endpoint, and whose latest requests mostly
    /// succeeded. Its problem can still be open because of earlier errors.
    is_serving: bool,
}

impl Seen {
    /// Completes the cause and the remedy with what any node knows about the endpoints, or else
    /// with the latest error.
    fn explain(&mut self, facts: &Facts) {
        let down = DownEndpoints::of(&self.clusters, facts);
        let details = match down.cause() {
            Some(cause) => {
                self.remedy = down.remedy(cause);
                down.describe()
            }
            None => self.last_error.take().or_else(|| down.describe()),
        };
        self.cause.extend(details.map(|it| format!(": {it}")));
    }

    /// Whether it takes away something that the node needs. A node of 0.6 shows that only by its
    /// failed requests.
    fn is_outage(&self, symptoms: &Symptoms) -> bool {
        self.code == Code::NoHealthyEndpoint
            && !self.is_serving
            && !(self.related.is_empty() && self.clusters.is_disjoint(&symptoms.outages))
    }

    /// Whether failing probes account for the whole problem.
    fn is_probed(&self, facts: &Facts) -> bool {
        let has_none_healthy = |cluster: &String| {
            let mut counts = facts
                .symptoms()
                .filter_map(|(_, it)| it.clusters.get(cluster));
            counts.any(|it| it.endpoints > 0 && it.healthy == 0)
        };
        (self.code == Code::EndpointsDown || self.clusters.iter().any(has_none_healthy))
            && DownEndpoints::of(&self.clusters, facts).is_probed()
    }

    /// Whether it is a Service whose instances all count as healthy, so that only its failed
    /// requests show the cause.
    fn is_healthy_service(&self, facts: &Facts) -> bool {
        let lacks_endpoints =
            |cluster: &String| (facts.symptoms()).any(|(_, it)| it.clusters.contains_key(cluster));
        self.clusters.iter().any(|it| it.contains("/service:"))
            && !self.clusters.iter().any(lacks_endpoints)
    }
}

/// A Cluster or Service that its owner has withdrawn from a namespace.
struct Withdrawal<'a> {
    kind: &'a str,
    owner: &'a str,
    name: &'a str,
}

impl<'a> Withdrawal<'a> {
    /// The cluster that replaces it is named `namespace/withdrawn:Kind:owner:name`.
    fn of(cluster: &'a str) -> Option<Self> {
        let target = cluster.split_once('/')?.1.strip_prefix("withdrawn:")?;
        let (kind, rest) = target.split_once(':')?;
        let (owner, name) = rest.split_once(':')?;
        Some(Self { kind, owner, name })
    }

    /// The node drops that cluster once the resource is shared again, or no longer used.
    fn judge(&self, cluster: &str, flows: &[&FlowErrors], symptoms: &Symptoms) -> Option<Seen> {
        let Self { kind, owner, name } = self;
        (symptoms.clusters.contains_key(cluster) && latest(flows).is_some()).then(|| Seen {
            code: Code::NoHealthyEndpoint,
            resource: format!("Cluster/{cluster}"),
            cause: format!("`{owner}` no longer shares the {kind} `{name}` with this namespace"),
            last_error: None,
            clusters: BTreeSet::new(),
            remedy: "ask its owner to add this namespace to `edge_namespaces`, or remove the routes to it",
            related: vec![format!("{kind}/{owner}/{name}")],
            is_serving: false,
        })
    }
}

pub(super) fn check(facts: &Facts) -> Check {
    let mut check = Check::new("traffic");
    let mut all: BTreeMap<(Code, String), (Seen, Vec<String>)> = BTreeMap::new();
    let (restarting, mut outages) = (services(facts, is_restarting), BTreeSet::new());
    for (node, symptoms) in facts.symptoms() {
        for mut seen in judge(symptoms, facts) {
            let subject = resource_subject(&seen.resource);
            // A restart takes an instance away on purpose, so only failed requests count.
            if seen.related.is_empty() && restarting.contains(&subject) {
                continue;
            }
            if seen.is_outage(symptoms) && !restarting.contains(&subject) {
                outages.insert((seen.code, subject.clone()));
            }
            let key = (seen.code, subject);
            let clusters = std::mem::take(&mut seen.clusters);
            let (first, nodes) = all.entry(key).or_insert((seen, Vec::new()));
            first.clusters.extend(clusters);
            nodes.push(node.name.clone());
        }
    }
    // The check of instances fails for these, and its cause is the more precise one.
    let down_services = services(facts, is_down);
    outages.retain(|(_, subject)| !down_services.contains(subject));
    let examined = facts.symptoms().count();
    let down = all.keys().filter(|it| it.0 == Code::NoHealthyEndpoint);
    for subject in Vec::from_iter(down.map(|it| it.1.clone())) {
        all.remove(&(Code::EndpointsDown, subject));
    }
    for ((code, subject), (mut seen, mut nodes)) in all {
        seen.explain(facts);
        nodes.dedup();
        let mut message = format!("{subject}: {}", seen.cause);
        if nodes.len() < examined {
            message += &format!("; seen on {}", name_nodes(&nodes));
        }
        let command =
            (seen.is_healthy_service(facts)).then(|| Code::RequestsFailing.command(&subject));
        let outcome = failure_if(outages.contains(&(code, subject.clone())));
        let found = check
            .add(code, outcome, None, message, seen.remedy)
            .about(subject);
        (found.command, found.is_probed) = (command, seen.is_probed(facts));
        found.related = Vec::from_iter(seen.related.iter().map(|it| resource_subject(it)));
        (found.nodes, found.graph_node) = (nodes, graph_node(&seen.resource));
    }
    add_dns_errors(&mut check, facts);
    check.finish(match facts.nodes.len() {
        nodes if examined < nodes => {
            format!("nothing is failing (checked on {examined} of {nodes} nodes)")
        }
        _ => "nothing is failing".to_owned(),
    })
}

/// The subjects of the Services that `select` accepts.
fn services(facts: &Facts, select: fn(&ServiceInstances) -> bool) -> BTreeSet<String> {
    let selected = facts.services.iter().filter(|it| select(it));
    BTreeSet::from_iter(selected.map(|it| resource_subject(&format!("Service/{}", it.name))))
}

fn add_dns_errors(check: &mut Check, facts: &Facts) {
    for node in facts.live_nodes() {
        for (name, error) in &node.dns_errors {
            let (message, remedy) = (
                format!("{name} does not resolve: {error}"),
                Cause::NameNotResolved.remedy(),
            );
            // Without its port.
            check
                .warn(Code::DnsFailing, node, message, remedy)
                .about(name.split(':').next().unwrap_or(name));
        }
    }
}

fn judge(symptoms: &Symptoms, facts: &Facts) -> Vec<Seen> {
    let mut by_cluster: BTreeMap<&str, Vec<&FlowErrors>> = BTreeMap::new();
    by_cluster.extend(symptoms.clusters.keys().map(|it| (it.as_str(), Vec::new())));
    let mut by_entry: BTreeMap<&str, Vec<&FlowErrors>> = BTreeMap::new();
    for flow in &symptoms.flows {
        // A loop shows nothing about the application.
        match flow
            .cluster
            .as_ref()
            .filter(|_| !has_flag(Some(flow), "LD"))
        {
            Some(cluster) => by_cluster.entry(cluster).or_default().push(flow),
            None => by_entry.entry(&flow.entry).or_default().push(flow),
        }
    }
    let mut all = Vec::new();
    for (cluster, flows) in by_cluster {
        // Old errors are listed again whenever another route of their virtual host fails.
        let is_quiet = flows.iter().all(|it| it.is_quiet);
        let recent: &[&FlowErrors] = if is_quiet { &[] } else { &flows };
        let seen = match Withdrawal::of(cluster) {
            Some(withdrawal) => withdrawal.judge(cluster, recent, symptoms),
            None => judge_cluster(cluster, recent, symptoms, facts),
        };
        if seen
            .as_ref()
            .is_none_or(|it| it.code == Code::EndpointsDown)
        {
            for flow in flows {
                by_entry.entry(&flow.entry).or_default().push(flow);
            }
        }
        all.extend(seen);
    }
    for (entry, flows) in by_entry {
        if flows.iter().all(|it| it.is_quiet) {
            continue;
        }
        let codes = [Code::RequestsFailing, Code::FiltersFailing];
        let open = codes.into_iter().find(|it| is_open(facts, *it, entry));
        let Some(percent) = Series::sum(&flows).failing_percent(open.is_some()) else {
            continue;
        };
        let latest = latest(&flows);
        let cluster = latest.and_then(|it| it.cluster.as_ref());
        let cluster = cluster.map(|it| resource_subject(&format!("Cluster/{it}")));
        let mut cause = format!("{percent} % of the requests fail");
        cause.extend(cluster.iter().map(|it| format!(", the latest at {it}")));
        let code = match open {
            Some(code) => code,
            None if has_flag(latest, "FF") => Code::FiltersFailing,
            None => Code::RequestsFailing,
        };
        all.push(Seen {
            code,
            remedy: if has_flag(latest, "LD") {
                LOOP_REMEDY
            } else {
                remedy(code, latest)
            },
            resource: entry.to_owned(),
            cause,
            last_error: latest.and_then(|it| it.last_error.clone()),
            clusters: BTreeSet::new(),
            related: Vec::from_iter(cluster),
            is_serving: false,
        });
    }
    all
}

fn is_open(facts: &Facts, code: Code, resource: &str) -> bool {
    (facts.began).contains_key(&(code.as_str().to_owned(), resource_subject(resource)))
}

fn judge_cluster(
    cluster: &str,
    flows: &[&FlowErrors],
    symptoms: &Symptoms,
    facts: &Facts,
) -> Option<Seen> {
    let (resource, series, latest) = (
        format!("Cluster/{cluster}"),
        Series::sum(flows),
        latest(flows),
    );
    let endpoints = symptoms
        .clusters
        .get(cluster)
        .map(|it| (it.endpoints, it.healthy));
    let [was_down, overflowed] =
        [Code::NoHealthyEndpoint, Code::ClusterOverflow].map(|it| is_open(facts, it, &resource));
    // A filter that fails after the route has chosen its cluster shows nothing about that cluster.
    let in_a_row = if has_flag(latest, "FF") {
        0
    } else {
        series.consecutive_errors()
    };
    let share = |percent| format!("{percent} % of the requests fail");
    let percent = series.failing_percent(was_down || overflowed);
    let percent = percent.or_else(|| (in_a_row >= DOWN_ERRORS).then_some(100));
    let (code, cause) = match (endpoints, percent) {
        (Some((1, 0)), _) => (
            Code::NoHealthyEndpoint,
            "its only endpoint is down".to_owned(),
        ),
        (Some((all @ 2.., 0)), _) => (
            Code::NoHealthyEndpoint,
            format!("all {all} endpoints are down"),
        ),
        _ if symptoms.stopped_services.contains(cluster) => (
            Code::NoHealthyEndpoint,
            "it has no instances, so the routes to it fail".to_owned(),
        ),
        // Without such a route, a Service may be scaled to zero until it gets requests.
        (Some((0, _)), _) if in_a_row >= ERRORS_MIN => {
            (Code::NoHealthyEndpoint, "it has no endpoints".to_owned())
        }
        (_, Some(percent)) if !was_down && (overflowed || has_flag(latest, "UO")) => {
            (Code::ClusterOverflow, share(percent))
        }
        _ if in_a_row >= DOWN_ERRORS => (Code::NoHealthyEndpoint, "every request fails".to_owned()),
        (_, Some(percent @ DOWN_PERCENT..)) if was_down => {
            (Code::NoHealthyEndpoint, share(percent))
        }
        (Some((all, healthy)), _) if healthy < all => {
            let verb = if all - healthy == 1 { "is" } else { "are" };
            (
                Code::EndpointsDown,
                format!("{} of {all} endpoints {verb} down", all - healthy),
            )
        }
        _ => return None,
    };
    // The errors may be those of the endpoints that are up.
    let latest = latest.filter(|_| code != Code::EndpointsDown);
    Some(Seen {
        code,
        remedy: remedy(code, latest),
        resource,
        cause,
        last_error: latest.and_then(|it| it.last_error.clone()),
        clusters: BTreeSet::from_iter((code != Code::ClusterOverflow).then(|| cluster.to_owned())),
        related: Vec::from_iter(flows.iter().map(|it| it.entry.clone())),
        is_serving: series.latest_percent() < DOWN_PERCENT
            && endpoints.is_none_or(|(_, up)| up > 0),
    })
}

/// The flow with the most errors in the newest interval that has any.
fn latest<'a>(flows: &[&'a FlowErrors]) -> Option<&'a FlowErrors> {
    let index = Series::sum(flows).latest_error()?;
    flows
        .iter()
        .copied()
        .max_by_key(|it| it.counts.get(index).map(|it| it.1))
}

fn has_flag(flow: Option<&FlowErrors>, flag: &str) -> bool {
    flow.is_some_and(|it| it.flags.iter().any(|it| it == flag))
}

fn remedy(code: Code, latest: Option<&FlowErrors>) -> &'static str {
    match (code, latest.and_then(|it| it.cause)) {
        (Code::ClusterOverflow, _) => Cause::CircuitBreaker.remedy(),
        (Code::FiltersFailing, _) => "check the filter, and the server that it calls",
        (_, Some(cause)) => cause.remedy(),
        (Code::RequestsFailing, None) => "look up the failed requests, and check the application",
        (_, None) => "list its endpoints, and start or add those that are missing",
    }
}

fn graph_node(resource: &str) -> Option<String> {
    let (kind, name) = resource.split_once('/')?;
    let layer = match kind {
        "Cluster" => "cluster",
        "Listener" => "listener",
        _ => "virtual_host",
    };
    let namespace = if name.contains('/') { "" } else { "default/" };
    // The names of built-in listeners and hosts start with an underscore.
    (!name.starts_with('_')).then(|| format!("{layer}:{namespace}{name}"))
}
