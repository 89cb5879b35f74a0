//! Example and property tests of the merge rule.

use std::time::Duration;

use proptest::prelude::*;

use super::full::{Evidence, Received, merge};
use super::*;
use crate::Report;
use crate::Verdict::{Healthy, Unhealthy};

const CLUSTER: &str = "default/api";
const LOCAL: NodeId = NodeId(100);
const FRESH: Duration = Duration::from_secs(15);

fn address(port: u16) -> SocketAddr {
    ([10, 0, 0, 1], port).into()
}

fn report(verdicts: impl IntoIterator<Item = (u16, Verdict)>) -> Report {
    let verdicts = verdicts
        .into_iter()
        .map(|(port, verdict)| (address(port), verdict))
        .collect();
    Report {
        stamp: 1,
        fresh_for: FRESH,
        verdicts,
    }
}

/// Endpoint 1, probed by `live` (at most three nodes).
fn assignment(live: impl IntoIterator<Item = u64>) -> Assignment {
    let live: BTreeSet<NodeId> = live.into_iter().map(NodeId).collect();
    Assignment::new(
        &live,
        [EndpointKey {
            cluster: CLUSTER.into(),
            address: address(1),
        }],
    )
}

/// The health of endpoint 1 on a node that does not probe it, given `(node, verdict, age)` reports.
fn merged_health(live: &[u64], opinions: &[(u64, Verdict, u64)]) -> Health {
    let reports: Vec<_> = opinions
        .iter()
        .map(|(_, verdict, _)| report([(1, *verdict)]))
        .collect();
    let received: Vec<_> = opinions
        .iter()
        .zip(&reports)
        .map(|((node, _, age), report)| Received {
            node: NodeId(*node),
            cluster: CLUSTER,
            report,
            age: Duration::from_secs(*age),
        })
        .collect();
    let evidence = Evidence {
        local_id: LOCAL,
        local_reports: &BTreeMap::new(),
        received: &received,
    };
    merge(
        &evidence,
        &assignment(live.iter().copied()),
        &HealthView::default(),
    )
    .health(CLUSTER, address(1))
}

#[test]
fn the_majority_of_verdicts_decides() {
    let live = [1, 2, 3];
    assert_eq!(merged_health(&live, &[]), Health::Unknown);
    assert_eq!(
        merged_health(&live, &[(1, Unhealthy, 0)]),
        Health::Unhealthy,
        "1 of 1"
    );
    assert_eq!(
        merged_health(&live, &[(1, Unhealthy, 0), (2, Healthy, 0)]),
        Health::Healthy,
        "1 of 2"
    );
    assert_eq!(
        merged_health(&live, &[(1, Unhealthy, 0), (2, Unhealthy, 0)]),
        Health::Unhealthy,
        "2 of 2"
    );
    let two_of_three = [(1, Unhealthy, 0), (2, Healthy, 0), (3, Unhealthy, 0)];
    assert_eq!(merged_health(&live, &two_of_three), Health::Unhealthy);
}

#[test]
fn ignores_stale_reports_dead_nodes_and_non_probers() {
    let stale = FRESH.as_secs() + 1;
    assert_eq!(
        merged_health(&[1, 2, 3], &[(1, Unhealthy, stale)]),
        Health::Unknown
    );
    assert_eq!(
        merged_health(&[1, 2, 3], &[(1, Unhealthy, FRESH.as_secs())]),
        Health::Unhealthy
    );
    assert_eq!(
        merged_health(&[2, 3], &[(1, Unhealthy, 0)]),
        Health::Unknown,
        "dead"
    );
    assert_eq!(
        merged_health(&[1, 2, 3], &[(7, Unhealthy, 0)]),
        Health::Unknown,
        "not a prober"
    );
    assert_eq!(
        merged_health(
            &[1, 2, 3],
            &[
                (1, Unhealthy, stale),
                (2, Unhealthy, stale),
                (3, Healthy, 0)
            ]
        ),
        Health::Healthy
    );
}

#[test]
fn the_local_verdict_takes_precedence() {
    let others = report([(1, Unhealthy)]);
    let received: Vec<_> = (1..=2)
        .map(|node| Received {
            node: NodeId(node),
            cluster: CLUSTER,
            report: &others,
            age: Duration::ZERO,
        })
        .collect();
    let local_reports = BTreeMap::from([(CLUSTER.into(), report([(1, Healthy)]))]);
    let evidence = Evidence {
        local_id: LOCAL,
        local_reports: &local_reports,
        received: &received,
    };
    let view = merge(
        &evidence,
        &assignment([1, 2, LOCAL.0]),
        &HealthView::default(),
    );
    assert_eq!(view.health(CLUSTER, address(1)), Health::Healthy);
}

#[test]
fn endpoints_outside_the_assignment_are_not_in_the_view() {
    let other = report([(1, Healthy), (2, Unhealthy)]);
    let received = [Received {
        node: NodeId(1),
        cluster: CLUSTER,
        report: &other,
        age: Duration::ZERO,
    }];
    let evidence = Evidence {
        local_id: LOCAL,
        local_reports: &BTreeMap::new(),
        received: &received,
    };
    let view = merge(&evidence, &assignment([1]), &HealthView::default());
    assert_eq!(view.clusters[CLUSTER].len(), 1);
    assert_eq!(view.health(CLUSTER, address(2)), Health::Unknown);
}

const NODES: u64 = 5;
const PORTS: u16 = 4;

/// Reports as `(node, report, age)`, with ages around the freshness limit.
fn peer_reports() -> impl Strategy<Value = Vec<(u64, Report, u64)>> {
    let verdict = prop_oneof![Just(Healthy), Just(Unhealthy)];
    let verdicts = prop::collection::btree_map(1..=PORTS, verdict, 0..=usize::from(PORTS));
    prop::collection::vec((1..=NODES, verdicts.prop_map(report), 0u64..20), 0..10)
}

fn received(reports: &[(u64, Report, u64)]) -> Vec<Received<'_>> {
    reports
        .iter()
        .map(|(node, report, age)| Received {
            node: NodeId(*node),
            cluster: CLUSTER,
            report,
            age: Duration::from_secs(*age),
        })
        .collect()
}

fn evidence<'a>(
    local_reports: &'a BTreeMap<Arc<str>, Report>,
    received: &'a [Received<'a>],
) -> Evidence<'a> {
    Evidence {
        local_id: LOCAL,
        local_reports,
        received,
    }
}

fn everything() -> Assignment {
    let live = (1..=NODES).map(NodeId).collect();
    let endpoints = (1..=PORTS).map(|port| EndpointKey {
        cluster: CLUSTER.into(),
        address: address(port),
    });
    Assignment::new(&live, endpoints)
}

proptest! {
    #[test]
    fn order_does_not_matter(
        orders in peer_reports()
            .prop_flat_map(|reports| (Just(reports.clone()), Just(reports).prop_shuffle())),
    ) {
        let (reports, shuffled) = orders;
        let local_reports = BTreeMap::new();
        let of = |reports: &[(u64, Report, u64)]| {
            let received = received(reports);
            let evidence = evidence(&local_reports, &received);
            merge(&evidence, &everything(), &HealthView::default())
        };
        prop_assert_eq!(of(&reports), of(&shuffled));
    }

    #[test]
    fn merging_is_idempotent(reports in peer_reports(), local in peer_reports()) {
        let received = received(&reports);
        let local_reports: BTreeMap<Arc<str>, Report> =
            local.into_iter().take(1).map(|(_, report, _)| (CLUSTER.into(), report)).collect();
        let evidence = evidence(&local_reports, &received);
        let once = merge(&evidence, &everything(), &HealthView::default());
        let twice = merge(&evidence, &everything(), &once);
        prop_assert_eq!(&once, &twice);
        prop_assert_eq!(once.version, u64::from(!once.clusters.is_empty()));
    }

    #[test]
    fn one_wrong_prober_of_three_changes_nothing(
        truth in prop_oneof![Just(Healthy), Just(Unhealthy)],
        lie in prop_oneof![Just(None), Just(Some(Healthy)), Just(Some(Unhealthy))],
        liar in any::<prop::sample::Index>(),
    ) {
        let assignment = everything();
        let probers = assignment.probers(CLUSTER, address(1));
        let liar = probers[liar.index(probers.len())];
        let reports: Vec<_> = probers
            .iter()
            .filter_map(|node| {
                let verdict = if *node == liar { lie } else { Some(truth) };
                verdict.map(|verdict| (node.0, report([(1, verdict)]), 0))
            })
            .collect();
        let received = received(&reports);
        let local_reports = BTreeMap::new();
        let evidence = evidence(&local_reports, &received);
        let view = merge(&evidence, &assignment, &HealthView::default());
        prop_assert_eq!(view.health(CLUSTER, address(1)), Health::from(truth));
    }

    #[test]
    fn an_endpoint_without_verdicts_is_unknown(reports in peer_reports()) {
        let received = received(&reports);
        let local_reports = BTreeMap::new();
        let evidence = evidence(&local_reports, &received);
        let view = merge(&evidence, &everything(), &HealthView::default());
        for port in 1..=PORTS {
            let is_reported = reports.iter().any(|(_, report, age)| {
                *age <= FRESH.as_secs() && report.verdicts.contains_key(&address(port))
            });
            if !is_reported {
                prop_assert_eq!(view.health(CLUSTER, address(port)), Health::Unknown);
            }
        }
    }
}
