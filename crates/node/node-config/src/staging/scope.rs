//! Writes what a change affects into its roll-out's record, within a size limit.

use std::collections::{BTreeMap, BTreeSet};

use proxy_config::ConfigSet;
use proxy_inspect::fields;
use proxy_inspect::fields::{Check, Class, Traffic};
use proxy_inspect::scope::{Reach, Scope, TrafficPart};
use rollout::{Affected, Change, Exercise, Field, NodeSet, Series};

use crate::staging::policy::selector;
use crate::staging::series;

/// The record is written every second. A larger scope is widened until it fits.
const SERIES_MAX: usize = 256;
const BYTES_MAX: usize = 48 << 10;
/// Further fields are only counted, and stay not judged.
const FIELDS_MAX: usize = 100;
/// A field is not exercised by its further series.
const FIELD_SERIES_MAX: usize = 8;

/// From the least loss of precision to the most.
const WIDENINGS: [fn(TrafficPart, &Reach) -> TrafficPart; 4] = [
    |part, _| part,
    |part, reach| {
        if reach.is_indirect {
            TrafficPart::All
        } else {
            part
        }
    },
    |part, _| match part {
        TrafficPart::Route { host, .. } => TrafficPart::Host(host),
        other => other,
    },
    |_, _| TrafficPart::All,
];

/// A change with only the fields that describe its scope.
pub(super) fn describe(before: &ConfigSet, after: &ConfigSet) -> Change {
    let scope = Scope::between(before, after);
    let settings = scope.settings.iter();
    let settings = settings
        .map(|(service, nodes)| (service.to_string(), nodes.iter().map(node_set).collect()));
    // No wider scope could stand for these, so they are outside the limit.
    Change {
        settings: settings.collect(),
        keeps_routing: fields::keeps_routing(before, after),
        ..describe_traffic(scope, before, after)
    }
}

/// The changed fields that can affect traffic.
pub(super) fn changed_fields(before: &ConfigSet, after: &ConfigSet) -> Vec<Field> {
    let mut changed = fields::changed(before, after);
    changed.retain(|it| it.class != Class::NoEffect);
    let mut all = Vec::new();
    for it in changed.iter().take(FIELDS_MAX) {
        let parts = it.parts.iter().take(FIELD_SERIES_MAX);
        let series = BTreeSet::from_iter(parts.map(|part| series_of(part, before, after)));
        all.push(Field {
            name: format!("{} {}", it.resource, it.path).trim_end().to_owned(),
            series: Vec::from_iter(series),
            needs: needs(it.class),
        });
    }
    if changed.len() > FIELDS_MAX {
        all.push(Field {
            name: format!("{} further fields", changed.len() - FIELDS_MAX),
            ..Field::default()
        });
    }
    all
}

fn needs(class: Class) -> Vec<Exercise> {
    match class {
        Class::Replayed | Class::Traffic(Traffic::Requests | Traffic::Handshakes) => {
            vec![Exercise::Traffic]
        }
        Class::Checked(Check::Listeners) => vec![Exercise::Listeners, Exercise::Traffic],
        Class::Checked(Check::Files) => vec![Exercise::Files, Exercise::Traffic],
        Class::Checked(Check::Endpoints) => vec![Exercise::Endpoints, Exercise::Traffic],
        // Requests succeed on old connections, verdicts and sessions.
        Class::Checked(Check::Certificates) => vec![Exercise::Certificates],
        Class::Checked(Check::Probes) => vec![Exercise::Endpoints],
        Class::Checked(Check::Providers) => vec![Exercise::Providers],
        Class::Checked(Check::Instances) => vec![Exercise::Instances],
        // That includes error responses: their count shows neither their status nor their body.
        Class::Traffic(_) | Class::NoEffect => Vec::new(),
    }
}

fn node_set(set: &proxy_inspect::scope::NodeSet) -> NodeSet {
    NodeSet {
        all: set.all.iter().map(selector).collect(),
        except: set.except.as_ref().map(selector),
    }
}

fn describe_traffic(mut scope: Scope, before: &ConfigSet, after: &ConfigSet) -> Change {
    for widen in WIDENINGS {
        scope = scope.widened(widen);
        if scope.parts.len() > SERIES_MAX {
            continue;
        }
        let affected = affected(&scope, before, after);
        let direct = affected.iter().filter(|it| !it.is_indirect);
        let change = Change {
            hosts: hosts(direct).unwrap_or_default(),
            affected: Some(affected),
            ..Change::default()
        };
        if serde_json::to_vec(&change).is_ok_and(|it| it.len() <= BYTES_MAX) {
            return change;
        }
    }
    Change::default()
}

fn series_of(part: &TrafficPart, before: &ConfigSet, after: &ConfigSet) -> Series {
    match part {
        TrafficPart::All => Series::All,
        TrafficPart::Listener(name) => Series::Listener(name.to_string()),
        TrafficPart::Handshakes(name) => Series::Handshakes(name.to_string()),
        TrafficPart::Host(name) => Series::Host(name.to_string()),
        TrafficPart::Route {
            host,
            is_old,
            index,
        } => {
            let (config, host) = (if *is_old { before } else { after }, host.to_string());
            series::route(config, &host, &index.to_string()).unwrap_or(Series::Host(host))
        }
        TrafficPart::Cluster(name) => Series::Cluster(format!("{}/{}", name.namespace, name.name)),
        TrafficPart::Service(name) => Series::Service(name.to_string()),
    }
}

fn affected(scope: &Scope, before: &ConfigSet, after: &ConfigSet) -> Vec<Affected> {
    let mut all = BTreeMap::<Series, Affected>::new();
    for (part, reach) in &scope.parts {
        let series = series_of(part, before, after);
        // A route's old and new version are usually one series.
        let known = all.entry(series.clone()).or_insert_with(|| Affected {
            series,
            nodes: Vec::new(),
            is_indirect: true,
        });
        known.is_indirect &= reach.is_indirect;
        for set in reach.nodes.iter().map(node_set) {
            if !known.nodes.contains(&set) {
                known.nodes.push(set);
            }
        }
    }
    all.into_values().collect()
}

/// The hosts of the changed routes; `None` if anything else changes.
fn hosts<'a>(affected: impl Iterator<Item = &'a Affected>) -> Option<BTreeSet<String>> {
    let host = |it: &Affected| match &it.series {
        Series::Route { host, .. } => Some(host.clone()),
        _ => None,
    };
    affected.map(host).collect()
}

#[cfg(test)]
mod tests {
    use proxy_config::parse_documents;
    use rollout::Selector;

    use super::*;

    /// Hosts with two routes to one cluster, on a listener of `n1`.
    fn config(hosts: usize, timeout: &str, port: u16) -> ConfigSet {
        let mut documents = vec![
            "{kind: Listener, name: web, bind: ':80', protocol: http, nodes: [n1]}".to_owned(),
            format!("{{kind: Cluster, name: app, endpoints: ['127.0.0.1:{port}']}}"),
        ];
        let action = format!("to: app, timeout: {timeout}");
        let routes = format!("[{{name: a, match: {{path: /a}}, {action}}}, {{{action}}}]");
        documents.extend((0..hosts).map(|it| {
            format!("{{kind: VirtualHost, name: h{it}, domains: [h{it}], routes: {routes}}}")
        }));
        ConfigSet::from_iter(parse_documents("test", &documents.join("\n---\n")).unwrap())
    }

    #[test]
    fn a_large_scope_is_widened_and_keeps_its_nodes() {
        let route = Series::Route {
            host: "h0".into(),
            route: "a".into(),
        };
        for (hosts, timeout, port, count, first) in [
            (1, "2s", 1, 2, route),
            (100, "2s", 1, 100, Series::Host("h0".into())),
            (300, "2s", 1, 1, Series::All),
            (300, "1s", 2, 1, Series::Cluster("default/app".into())),
        ] {
            let change = describe(&config(hosts, "1s", 1), &config(hosts, timeout, port));
            let affected = change.affected.unwrap();
            assert_eq!((affected.len(), &affected[0].series), (count, &first));
            assert_eq!(
                affected[0].nodes[0].all,
                [Selector::Names(["n1".parse().unwrap()].into())]
            );
        }
    }
}
