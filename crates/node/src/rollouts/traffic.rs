//! Turns a node's counters into the series that a stage is judged by.
//!
//! Counters name an unnamed route by its index, which means another route once a version inserts
//! one. So each difference between two reports is labelled by the config that the node ran.

use std::collections::BTreeMap;

use mesh_report::report::{self, Counters, FlowKey, LATENCY_BOUNDS_MICROS};
use proxy_config::compiled::ResourceName;
use proxy_config::resource::{MatchSpec, Spec};
use proxy_config::{ConfigSet, DEFAULT_NAMESPACE, Kind, ResourceId};
use rollout::{Counts, Latency, Series, Traffic};

/// The series of one node. Traffic of further ones counts only in the total.
const SERIES_MAX: usize = 20_000;

/// One node's traffic since it was first observed.
#[derive(Default)]
pub(super) struct Totals {
    total: report::Traffic,
    series: BTreeMap<Series, report::Traffic>,
}

impl Totals {
    /// Adds what the node counted while it ran `config`; `None` if that is not known.
    pub(super) fn add(&mut self, counted: &Counters, config: Option<&ConfigSet>) {
        self.total.add(&counted.total);
        for flow in &counted.flows {
            let FlowKey { listener, host, .. } = &flow.key;
            let series = [
                Some(Series::Listener(listener.to_string())),
                host.as_ref().map(|host| Series::Host(host.to_string())),
                config.and_then(|config| route_series(&flow.key, config)),
            ];
            for series in series.into_iter().flatten() {
                if self.series.len() < SERIES_MAX || self.series.contains_key(&series) {
                    self.series.entry(series).or_default().add(&flow.traffic);
                }
            }
        }
    }

    pub(super) fn traffic(&self) -> Traffic {
        let series = self.series.iter();
        Traffic {
            total: counts(&self.total),
            series: series.map(|(key, it)| (key.clone(), counts(it))).collect(),
        }
    }
}

fn counts(traffic: &report::Traffic) -> Counts {
    let bounds = LATENCY_BOUNDS_MICROS.map(|micros| micros as f64 / 1000.0);
    let bounds = bounds.into_iter().chain([f64::INFINITY]);
    Counts {
        requests: traffic.requests,
        errors: traffic.errors,
        client_errors: traffic.client_errors,
        latency: Latency::from_buckets(bounds.zip(traffic.latency.0)),
    }
}

fn route_series(key: &FlowKey, config: &ConfigSet) -> Option<Series> {
    let (host, label) = (key.host.as_deref()?, key.route.as_deref()?);
    let (namespace, name) = host.split_once('/').unwrap_or((DEFAULT_NAMESPACE, host));
    let id = ResourceId {
        kind: Kind::VirtualHost,
        name: ResourceName {
            namespace: namespace.into(),
            name: name.into(),
        },
    };
    let Spec::VirtualHost(spec) = &config.resource(&id)?.spec else {
        return None;
    };
    let mut names = spec.routes.iter().filter_map(|route| route.name.as_ref());
    let route = match names.any(|name| name.as_str() == label) {
        true => label.to_owned(),
        false => describe(&spec.routes.get(label.parse::<usize>().ok()?)?.matches),
    };
    let host = host.to_owned();
    Some(Series::Route { host, route })
}

/// What a route matches. The values of headers and parameters are left out, because the text is
/// logged and they may be credentials.
fn describe(matches: &MatchSpec) -> String {
    let fields = serde_json::to_value(matches).unwrap_or_default();
    let mut parts = Vec::new();
    for (field, value) in fields.as_object().into_iter().flatten() {
        let items = value
            .as_array()
            .map_or_else(|| std::slice::from_ref(value), Vec::as_slice);
        let words = items
            .iter()
            .filter_map(|item| item.get("name").unwrap_or(item).as_str());
        parts.push(format!("{field} {}", words.collect::<Vec<_>>().join("|")));
    }
    match parts.is_empty() {
        true => "any path".to_owned(),
        false => parts.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use mesh_report::report::Flow;
    use proxy_config::parse_documents;

    use super::*;

    fn config(routes: &str) -> ConfigSet {
        let host = format!("{{kind: VirtualHost, name: shop, domains: ['*'], routes: [{routes}]}}");
        ConfigSet::from_iter(parse_documents("test", &host).unwrap())
    }

    fn counted(route: &str, requests: u64) -> Counters {
        let traffic = report::Traffic {
            requests,
            ..Default::default()
        };
        let key = FlowKey {
            listener: "web".into(),
            host: Some("shop".into()),
            route: Some(route.into()),
            cluster: None,
        };
        Counters {
            total: traffic,
            flows: vec![Flow {
                key,
                series: 1,
                traffic,
            }],
            ..Counters::default()
        }
    }

    #[test]
    fn a_reason_shows_no_internal_name() {
        for (series, shown) in [
            (
                Series::Listener(report::SERVICE_PORT.into()),
                "local service instances",
            ),
            (
                Series::Host(report::SERVICE_PORT.into()),
                "local service instances",
            ),
            (Series::Listener(FlowKey::SERVICE_CALLS.into()), "services"),
            (Series::Host(report::OVERFLOW.into()), "other virtual hosts"),
            (
                Series::Host("shop/service:cart".into()),
                "service shop/cart",
            ),
        ] {
            assert_eq!(series.to_string().replace(['`', '"'], ""), shown);
        }
    }

    #[test]
    fn a_route_keeps_its_series_when_its_index_changes() {
        let api = "{match: {path_prefix: /api}, to: a}";
        let inserted = "{match: {headers: [{name: x-key, exact: hunter2}]}, to: b}";
        let before = config(&format!("{api}, {{to: a}}"));
        let after = config(&format!("{inserted}, {api}, {{name: '0a', to: a}}"));
        let mut totals = Totals::default();
        totals.add(&counted("0", 1), Some(&before));
        totals.add(&counted("1", 2), Some(&before));
        totals.add(&counted("0", 4), None);
        totals.add(&counted("0", 8), Some(&after));
        totals.add(&counted("1", 16), Some(&after));
        totals.add(&counted("0a", 32), Some(&after));
        totals.add(&counted("7", 64), Some(&after));

        let traffic = totals.traffic();
        let routes = traffic
            .series
            .iter()
            .filter_map(|(series, counts)| match series {
                Series::Route { route, .. } => Some((route.as_str(), counts.requests)),
                Series::Listener(_) | Series::Host(_) => None,
            });
        let expected = [
            ("0a", 32),
            ("any path", 2),
            ("headers x-key", 8),
            ("path_prefix /api", 17),
        ];
        assert_eq!(routes.collect::<Vec<_>>(), expected);
        assert_eq!(traffic.series[&Series::Host("shop".into())].requests, 127);
        assert_eq!(traffic.total.requests, 127);
    }
}
