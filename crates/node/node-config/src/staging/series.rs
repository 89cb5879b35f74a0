//! Names the proxy's flows as a roll-out does.
//!
//! Counters name an unnamed route by its index, which means another route once a version inserts
//! one. So each flow is named by the config that counted it.

use std::collections::BTreeMap;

use mesh_report::report::{Effect, FlowKey, ImpactRow, Move, OVERFLOW, Outcome, SERVICE_PORT};
use proxy_config::compiled::ResourceName;
use proxy_config::resource::{MatchSpec, Spec};
use proxy_config::{ConfigSet, DEFAULT_NAMESPACE, Kind, ResourceId};
use rollout::{Accepted, Flow, Series};

/// The record is written every second. More accepted impact than this is widened until it fits.
const ACCEPTED_MAX: usize = 256;
/// A share of one, in millionths.
const WHOLE: u32 = 1_000_000;

/// The flow of a key. `None` if `config` lacks its listener, and for the second hop of a service
/// call, which is judged by its caller instead.
pub fn flow(config: &ConfigSet, key: &FlowKey) -> Option<Flow> {
    let host = key.host.as_deref().filter(|it| *it != OVERFLOW);
    let service = host.and_then(Series::of_generated);
    let host = host.filter(|_| service.is_none());
    let target = key.cluster.as_deref().map(Series::of_cluster);
    let entry = match &*key.listener {
        SERVICE_PORT => return None,
        FlowKey::SERVICE_CALLS => service.or_else(|| target.clone().filter(|_| host.is_none())),
        name => {
            config.resource(&id(Kind::Listener, name))?;
            Some(Series::Listener(name.to_owned()))
        }
    };
    Some(Flow {
        host: host.map(|it| Series::Host(it.to_owned())),
        route: host.and_then(|host| route(config, host, key.route.as_deref()?)),
        target: target.filter(|it| Some(it) != entry.as_ref()),
        entry,
    })
}

/// The series of a route, given its name or its index.
pub(crate) fn route(config: &ConfigSet, host: &str, label: &str) -> Option<Series> {
    let Spec::VirtualHost(spec) = &config.resource(&id(Kind::VirtualHost, host))?.spec else {
        return None;
    };
    let mut routes = spec.routes.iter();
    let named = routes.find(|it| it.name.as_ref().is_some_and(|name| name.as_str() == label));
    let found = named.or_else(|| spec.routes.get(label.parse::<usize>().ok()?))?;
    let route = match &found.name {
        Some(name) => name.as_str().to_owned(),
        None => describe(&found.matches),
    };
    let host = host.to_owned();
    Some(Series::Route { host, route })
}

/// The failures and the intended outcomes among `rows`, as damage that a roll-out tolerates.
pub fn accepted<'a>(
    before: &ConfigSet,
    after: &ConfigSet,
    rows: impl IntoIterator<Item = &'a ImpactRow>,
) -> Vec<Accepted> {
    let failing = rows
        .into_iter()
        .filter(|row| row.effect == Effect::Fails || row.is_intended());
    let moves = failing.flat_map(|row| row.moves.iter().map(|it| (row.outcome, it)));
    let moves = Vec::from_iter(moves);
    let mut all = Vec::from_iter(
        moves
            .iter()
            .filter_map(|&(outcome, it)| accept(before, after, outcome, it)),
    );
    // A cluster that is meant to have no endpoint must not fail the nodes' checks either.
    for (_, moved) in moves.iter().filter(|it| it.0 == Outcome::Error) {
        let cluster = moved.to.as_ref().and_then(|it| it.cluster.as_deref());
        all.extend(cluster.map(|key| Accepted {
            was: Series::of_cluster(key),
            now: None,
            status: Some(500),
            share: 0,
        }));
    }
    let widenings: [fn(Series) -> Series; 3] = [
        |series| series,
        |series| match series {
            Series::Route { host, .. } => Series::Host(host),
            Series::Call { service, .. } => Series::Service(service),
            other => other,
        },
        |_| Series::All,
    ];
    for widen in widenings {
        let mut shares = BTreeMap::<Accepted, u32>::new();
        for it in all {
            let kind = Accepted {
                was: widen(it.was),
                now: it.now.map(widen),
                status: it.status,
                share: 0,
            };
            let share = shares.entry(kind).or_default();
            *share = (*share + it.share).min(WHOLE);
        }
        all = Vec::from_iter(
            shares
                .into_iter()
                .map(|(it, share)| Accepted { share, ..it }),
        );
        if all.len() <= ACCEPTED_MAX {
            break;
        }
    }
    all
}

fn accept(
    before: &ConfigSet,
    after: &ConfigSet,
    outcome: Outcome,
    moved: &Move,
) -> Option<Accepted> {
    let status = match outcome {
        Outcome::Lost | Outcome::Handshake => None,
        Outcome::Redirect => Some(300),
        Outcome::ClientError => Some(400),
        Outcome::Error => Some(500),
        Outcome::Served | Outcome::Unknown => return None,
    };
    let share = (moved.count as f64 / moved.of.max(1) as f64).min(1.0);
    let (was, share) = match (flow(before, &moved.from), outcome) {
        (None, _) => {
            let (caller, service) = moved.call.clone()?;
            (Series::Call { caller, service }, 1.0)
        }
        (_, Outcome::Handshake) => (Series::Handshakes(moved.from.listener.to_string()), 1.0),
        (Some(from), Outcome::Lost) => (from.entry.or(from.route)?, 1.0),
        (Some(from), _) => (from.route.or(from.entry)?, share),
    };
    let now = moved.to.as_ref().and_then(|key| flow(after, key)?.route);
    Some(Accepted {
        now: now.filter(|it| *it != was),
        was,
        status,
        share: (share * f64::from(WHOLE)) as u32,
    })
}

/// From `name` or `namespace/name`.
fn id(kind: Kind, name: &str) -> ResourceId {
    let (namespace, name) = name.split_once('/').unwrap_or((DEFAULT_NAMESPACE, name));
    let name = ResourceName {
        namespace: namespace.into(),
        name: name.into(),
    };
    ResourceId { kind, name }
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
    use proxy_config::parse_documents;

    use super::*;

    const API: &str = "{match: {path_prefix: /api}, to: a}";

    fn config(routes: &str) -> ConfigSet {
        let listener = "{kind: Listener, name: web, bind: ':80', protocol: http}";
        let host = format!("{{kind: VirtualHost, name: shop, domains: ['*'], routes: [{routes}]}}");
        ConfigSet::from_iter(parse_documents("test", &format!("{listener}\n---\n{host}")).unwrap())
    }

    fn key(listener: &str, host: &str, cluster: &str) -> FlowKey {
        FlowKey {
            listener: listener.into(),
            host: Some(host.into()),
            route: Some("0".into()),
            cluster: Some(cluster.into()),
        }
    }

    #[test]
    fn a_flow_has_no_internal_name() {
        let flow = |key| flow(&config(API), &key);
        let call = flow(key(
            FlowKey::SERVICE_CALLS,
            "shop/service:cart",
            "shop/service:cart",
        ));
        assert_eq!(call, Some(Flow::at(Series::Service("shop/cart".into()))));
        assert_eq!(
            flow(key(SERVICE_PORT, SERVICE_PORT, "default/local:cart")),
            None
        );
        let edge = flow(key("web", OVERFLOW, "default/service:cart")).unwrap();
        assert_eq!(
            (edge.host, edge.target),
            (None, Some(Series::Service("cart".into())))
        );
    }

    #[test]
    fn a_route_keeps_its_series_when_its_index_changes() {
        let inserted = "{match: {headers: [{name: x-key, exact: hunter2}]}, to: b}";
        let after = config(&format!("{inserted}, {API}, {{name: '0a', to: a}}"));
        let named = |it: &str| {
            Some(Series::Route {
                host: "shop".into(),
                route: it.into(),
            })
        };
        assert_eq!(route(&config(API), "shop", "0"), named("path_prefix /api"));
        assert_eq!(
            ["0", "1", "2", "0a", "7"].map(|label| route(&after, "shop", label)),
            [
                named("headers x-key"),
                named("path_prefix /api"),
                named("0a"),
                named("0a"),
                None
            ]
        );
    }

    #[test]
    fn only_predicted_failures_are_accepted() {
        let (config, from) = (config(API), key("web", "shop", "default/a"));
        let row = |effect, outcome| ImpactRow {
            effect,
            outcome,
            moves: vec![Move {
                from: from.clone(),
                to: Some(from.clone()),
                call: None,
                count: 1,
                of: 10,
            }],
            ..ImpactRow::default()
        };
        let denied = row(Effect::Fails, Outcome::ClientError);
        let rows = [&denied, &denied, &row(Effect::Unknown, Outcome::Error)];
        let expected = Accepted {
            was: route(&config, "shop", "0").unwrap(),
            now: None,
            status: Some(400),
            share: 200_000,
        };
        assert_eq!(accepted(&config, &config, rows), [expected]);

        let emptied = row(Effect::Fails, Outcome::Error);
        let change = rollout::Change {
            accepted: accepted(&config, &config, [&emptied]),
            ..Default::default()
        };
        assert!(change.empties_cluster("default/a") && !change.empties_cluster("default/b"));
    }
}
