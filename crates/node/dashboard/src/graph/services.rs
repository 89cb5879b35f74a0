//! The `services` view: joins the counted calls with the policy, and draws them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mesh_report::merge::{Search, rates};
use mesh_report::report::{self, CallTraffic, Counters};
use mesh_report::view::{CallRow, Health, RuleRow, ServiceRow, Services, Unmatched};
use proxy_config::authorization::{DefaultAction, Policy};
use proxy_config::compiled::{Caller, CompiledConfig, ResourceName};

use super::layout::{BOX_HEIGHT, BOX_WIDTH, layout};

/// The most boxes and lines in the drawing. The rest is only listed.
const BOXES_MAX: usize = 60;
const LINES_MAX: usize = 200;
/// The most rules that are listed for one service.
const RULES_MAX: usize = 20;

/// The part of the mesh to show.
#[derive(Debug, Clone)]
pub struct ServicesQuery {
    /// Text in the name of a service, or of either end of a call.
    pub search: Search,
    /// The name of the one service whose calls to show.
    pub focus: Option<String>,
    /// Which calls to show.
    pub show: ShowCalls,
    /// The most services, and the most calls.
    pub limit: usize,
}

/// Which calls to show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShowCalls {
    /// All, and the services without any.
    All,
    /// Those with recent traffic.
    Active,
    /// Those that were ever denied, also in a dry run.
    Denied,
}

/// Builds the view, except for its origin, from the mesh's counters since the nodes started and
/// those of the last seconds.
pub fn services(
    config: &CompiledConfig,
    total: &Counters,
    recent: &Counters,
    query: &ServicesQuery,
) -> Services {
    let recent_calls = recent
        .calls
        .iter()
        .map(|it| ((&it.caller, &it.service), it));
    let recent_calls: BTreeMap<_, _> = recent_calls.collect();
    let rows = total.calls.iter().map(|call| {
        let recent_call = recent_calls.get(&(&call.caller, &call.service));
        call_row(call, recent_call.copied(), recent.span_ms)
    });
    let mut calls: Vec<_> = rows.filter(|call| query.shows(call)).collect();
    // What is cut off, here and in the drawing, is the least interesting.
    calls.sort_by_key(|call| Reverse((call.health, call.denied > 0 || call.would_deny > 0)));
    let mut omitted = calls.len().saturating_sub(query.limit);
    calls.truncate(query.limit);

    let ends = calls.iter().flat_map(|call| [&call.caller, &call.service]);
    let configured = config.services.values().map(|it| it.name.to_string());
    let uncalled = configured.filter(|name| query.show == ShowCalls::All && query.selects(name));
    let mut seen = BTreeSet::new();
    let mut names: Vec<_> = ends.cloned().chain(uncalled).collect();
    names.retain(|name| seen.insert(name.clone()));
    omitted += names.len().saturating_sub(query.limit);
    names.truncate(query.limit);

    let mut received: BTreeMap<&str, report::Traffic> = BTreeMap::new();
    for call in &recent.calls {
        received
            .entry(&call.service)
            .or_default()
            .add(&call.traffic);
    }
    let row = |name: String| {
        let counts = received.get(&*name).copied().unwrap_or_default();
        // Denials are the caller's problem, and show on its line.
        let errors_only = report::Traffic {
            client_errors: 0,
            ..counts
        };
        ServiceRow {
            health: rates(&errors_only, recent.span_ms).health(),
            traffic: rates(&counts, recent.span_ms),
            ..configured_row(config, name)
        }
    };
    let mut view = Services {
        services: names.into_iter().map(row).collect(),
        calls,
        omitted,
        ..Services::default()
    };
    draw(&mut view);
    view
}

impl ServicesQuery {
    fn selects(&self, name: &str) -> bool {
        self.search.matches(name) && self.focus.as_ref().is_none_or(|focus| focus == name)
    }

    fn shows(&self, call: &CallRow) -> bool {
        (self.selects(&call.caller) || self.selects(&call.service))
            && match self.show {
                ShowCalls::All => true,
                ShowCalls::Active => !call.traffic.is_idle(),
                ShowCalls::Denied => call.denied > 0 || call.would_deny > 0,
            }
    }
}

fn call_row(total: &CallTraffic, recent: Option<&CallTraffic>, span_ms: u64) -> CallRow {
    let none = CallTraffic::default();
    let recent = recent.unwrap_or(&none);
    let per_second = |requests| {
        let counts = report::Traffic {
            requests,
            ..report::Traffic::default()
        };
        rates(&counts, span_ms).requests_per_second
    };
    let traffic = rates(&recent.traffic, span_ms);
    CallRow {
        caller: total.caller.to_string(),
        service: total.service.to_string(),
        health: match recent.denied {
            0 => traffic.health(),
            _ => traffic.health().max(Health::Degraded),
        },
        traffic,
        denied_per_second: per_second(recent.denied),
        would_deny_per_second: per_second(recent.would_deny),
        total: total.traffic.requests,
        denied: total.denied,
        denied_by: recent
            .denied_by
            .as_ref()
            .or(total.denied_by.as_ref())
            .cloned(),
        would_deny: total.would_deny,
        would_deny_by: recent
            .would_deny_by
            .as_ref()
            .or(total.would_deny_by.as_ref())
            .cloned(),
        points: Vec::new(),
    }
}

/// What the config says about the service with this name.
fn configured_row(config: &CompiledConfig, name: String) -> ServiceRow {
    let service = match name.parse() {
        Ok(Caller::Service(service)) => config.services.get(&service),
        _ => None,
    };
    let Some(service) = service else {
        return ServiceRow {
            name,
            ..ServiceRow::default()
        };
    };
    let policy = &config.policy;
    let rules = policy.authorizations(&service.name).flat_map(|it| {
        let rules = it.deny.iter().chain(&it.allow);
        rules.map(move |rule| (it, rule))
    });
    let listed = rules.clone().take(RULES_MAX).map(|(it, rule)| RuleRow {
        name: rule.name.to_string(),
        resource: format!("Authorization/{}/{}", it.name.namespace, it.name.name),
        conditions: rule.to_string(),
        dry_run: it.dry_run,
    });
    let segments = policy.segments_of(&service.name);
    ServiceRow {
        name,
        protocol: Some(service.protocol.as_str().to_owned()),
        segments: segments.map(|segment| segment.name.to_string()).collect(),
        unmatched: unmatched(policy, &service.name),
        rules: listed.collect(),
        omitted_rules: rules.count().saturating_sub(RULES_MAX),
        ..ServiceRow::default()
    }
}

fn unmatched(policy: &Policy, service: &ResourceName) -> Unmatched {
    let mesh = policy.mesh_default();
    let mesh = (mesh.default == DefaultAction::Deny).then_some(mesh.dry_run);
    let dry_runs = policy.authorizations(service).map(|it| it.dry_run);
    let results = dry_runs.chain(mesh).map(|is_dry_run| match is_dry_run {
        true => Unmatched::WouldDeny,
        false => Unmatched::Denied,
    });
    results.max().unwrap_or_default()
}

/// Positions the first services and calls, and sorts both by name. The positions depend on the
/// names alone, so changing traffic moves nothing.
fn draw(view: &mut Services) {
    let drawn = view.services.len().min(BOXES_MAX);
    let boxes = &mut view.services[..drawn];
    boxes.sort_by(|a, b| a.name.cmp(&b.name));
    let index = |name: &String| boxes.binary_search_by(|it| it.name.cmp(name)).ok();
    let lines = view.calls.iter_mut().filter_map(|call| {
        let ends = [index(&call.caller)?, index(&call.service)?];
        (ends[0] != ends[1]).then_some((ends, call))
    });
    let lines: BTreeMap<_, _> = lines.take(LINES_MAX).collect();
    let mut edges: Vec<_> = lines.keys().copied().collect();
    let columns = columns(drawn, &edges);
    for edge in &mut edges {
        edge.sort_by_key(|end| columns[*end]);
    }
    let layout = layout(&columns, &edges);
    for (([from, to], call), points) in lines.into_iter().zip(layout.edges) {
        call.points = points;
        if columns[from] > columns[to] {
            call.points.reverse();
        }
    }
    for (service, [x, y]) in boxes.iter_mut().zip(layout.boxes) {
        service.bounds = Some([x, y, BOX_WIDTH, BOX_HEIGHT]);
    }
    (view.width, view.height) = (layout.width, layout.height);
    view.services.sort_by(|a, b| a.name.cmp(&b.name));
    (view.calls).sort_by(|a, b| (&a.caller, &a.service).cmp(&(&b.caller, &b.service)));
}

/// The column of each box: to the right of its callers, except where calls form a cycle. The ends
/// of an edge never share a column.
fn columns(count: usize, edges: &[[usize; 2]]) -> Vec<usize> {
    let mut columns: Vec<Option<usize>> = vec![None; count];
    loop {
        let unplaced_callers = |service: &usize| {
            let incoming = edges.iter().filter(|[_, to]| to == service);
            incoming
                .filter(|[from, _]| columns[*from].is_none())
                .count()
        };
        let unplaced = (0..count).filter(|service| columns[*service].is_none());
        let Some(next) = unplaced.min_by_key(unplaced_callers) else {
            return columns.into_iter().flatten().collect();
        };
        let neighbors = edges.iter().filter(|ends| ends.contains(&next)).flatten();
        let rightmost = neighbors.filter_map(|end| columns[*end]).max();
        columns[next] = Some(rightmost.map_or(0, |column| column + 1));
    }
}

#[cfg(test)]
mod tests {
    use proxy_config::compiled::TargetNode;
    use proxy_config::{compile, parse_documents};

    use super::*;

    const CONFIG: &str = "
{kind: Service, name: web}
---
{kind: Service, name: api, labels: {tier: pci}}
---
{kind: Service, name: idle}
---
{kind: Defaults, authorization: {default: deny, dry_run: true}}
---
{kind: Segment, name: pci, service_labels: {tier: pci}}
---
{kind: Authorization, name: api, service: api, allow: [{from: [web], methods: [GET]}]}";

    /// The view of `(caller, service, requests, denied)` in ten seconds.
    fn view(calls: &[(&str, &str, u64, u64)], show: ShowCalls) -> Services {
        let set = parse_documents("", CONFIG).unwrap().into_iter().collect();
        let node = TargetNode {
            node: "n1".parse().unwrap(),
            labels: BTreeMap::new(),
            proxy_ip: [127, 0, 0, 1].into(),
        };
        let call = |&(caller, service, requests, denied): &(&str, &str, u64, u64)| CallTraffic {
            caller: caller.into(),
            service: service.into(),
            traffic: report::Traffic {
                requests,
                client_errors: denied,
                ..report::Traffic::default()
            },
            denied,
            ..CallTraffic::default()
        };
        let counters = Counters {
            span_ms: 10_000,
            calls: calls.iter().map(call).collect(),
            ..Counters::default()
        };
        let query = ServicesQuery {
            search: Search::default(),
            focus: None,
            show,
            limit: 500,
        };
        let config = compile(&set, &node, None, Default::default()).config;
        services(&config, &counters, &counters, &query)
    }

    #[test]
    fn calls_are_joined_with_the_policy_of_their_service() {
        let calls = [("edge", "web", 50, 0), ("web", "api", 100, 1)];
        let all = view(&calls, ShowCalls::All);
        let [api, edge, idle, web] = &all.services[..] else {
            panic!("{:?}", all.services);
        };
        assert_eq!(api.rules[0].conditions, "from: [web], methods: [GET]");
        assert_eq!(
            (api.unmatched, &*api.segments[0]),
            (Unmatched::Denied, "pci")
        );
        assert_eq!(
            (idle.unmatched, idle.health),
            (Unmatched::WouldDeny, Health::Idle)
        );
        let x = |service: &ServiceRow| service.bounds.unwrap()[0];
        assert!(x(edge) < x(web) && x(web) < x(api));

        let denied = view(&calls, ShowCalls::Denied);
        assert_eq!((denied.services.len(), denied.calls.len()), (2, 1));
        assert_eq!(denied.calls[0].denied_per_second, 0.1);
        assert_eq!(denied.calls[0].health, Health::Degraded);
    }

    #[test]
    fn every_line_of_a_cycle_leads_from_its_caller_to_its_service() {
        let pairs = [("a", "a"), ("a", "b"), ("b", "a"), ("b", "c"), ("c", "a")];
        let view = view(&pairs.map(|(from, to)| (from, to, 1, 0)), ShowCalls::Active);
        let touches = |name: &str, [x, y]: [u32; 2]| {
            let service = view.services.iter().find(|it| it.name == name).unwrap();
            let [left, top, width, height] = service.bounds.unwrap();
            (x == left || x == left + width) && y == top + height / 2
        };
        assert!(view.calls[0].points.is_empty());
        for call in &view.calls[1..] {
            assert!(touches(&call.caller, call.points[0]), "{call:?}");
            assert!(
                touches(&call.service, *call.points.last().unwrap()),
                "{call:?}"
            );
        }
    }

    #[test]
    fn a_large_mesh_lists_every_call_and_draws_the_denied_ones() {
        let names: Vec<_> = (0..100).map(|number| format!("s{number:03}")).collect();
        let mut calls: Vec<_> = names.iter().map(|name| (&**name, "api", 1, 0)).collect();
        calls[99].3 = 1;
        let view = view(&calls, ShowCalls::All);
        assert_eq!(view.calls.len(), 100);
        assert!(view.calls[98].points.is_empty() && !view.calls[99].points.is_empty());
        assert!(self::view(&[], ShowCalls::Active).services.is_empty());
    }
}
