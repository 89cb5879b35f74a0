//! The incremental merge equals the full merge, and its work is proportional to the changes.

use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::full::{Evidence, Received, merge};
use super::*;
use crate::{REPORT_LEASE, ReceivedReport, Report};

const LOCAL: NodeId = NodeId(0);

fn key(cluster: u16) -> Arc<str> {
    format!("default/c{cluster}").into()
}

fn address(port: u16) -> SocketAddr {
    ([10, 0, 0, 1], port).into()
}

fn report(verdicts: &BTreeMap<u16, bool>, fresh_seconds: u64) -> Report {
    let verdicts = verdicts.iter().map(|(port, healthy)| match healthy {
        true => (address(*port), Verdict::Healthy),
        false => (address(*port), Verdict::Unhealthy),
    });
    Report {
        stamp: 0,
        fresh_for: Duration::from_secs(fresh_seconds),
        verdicts: verdicts.collect(),
    }
}

#[derive(Debug, Clone)]
enum Step {
    /// A cluster, its ports with whether each is shared, and the live nodes.
    Assign(u16, BTreeMap<u16, bool>, BTreeSet<u64>),
    /// A node, a cluster, the verdicts and the seconds for which they are fresh.
    Report(u64, u16, BTreeMap<u16, bool>, u64),
    Withdraw(u64, u16),
    /// A peer renews or drops its lease.
    Lease(u64, bool),
    Hold(u64, bool),
    /// A peer dies or comes back.
    Toggle(u64),
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let ports = || prop::collection::btree_map(0..3u16, prop::bool::weighted(0.7), 0..=3);
    let live = prop::collection::btree_set(0..5u64, 0..=5);
    prop_oneof![
        2 => (0..3u16, ports(), live).prop_map(|(c, ports, live)| Step::Assign(c, ports, live)),
        6 => (0..5u64, 0..3u16, ports(), 1..30u64).prop_map(|(n, c, v, s)| Step::Report(n, c, v, s)),
        1 => (0..5u64, 0..3u16).prop_map(|(node, cluster)| Step::Withdraw(node, cluster)),
        2 => (1..5u64, prop::bool::weighted(0.7)).prop_map(|(node, has)| Step::Lease(node, has)),
        2 => (1..5u64, prop::bool::weighted(0.7)).prop_map(|(node, has)| Step::Hold(node, has)),
        1 => (1..5u64).prop_map(Step::Toggle),
        3 => (0..12u64).prop_map(Step::Wait),
    ]
}

struct World {
    merger: Merger,
    local: Reports,
    peers: BTreeMap<NodeId, PeerReports>,
    dead: BTreeSet<NodeId>,
    now: Instant,
}

impl World {
    fn new() -> Self {
        Self {
            merger: Merger::new(LOCAL),
            local: Reports::default(),
            peers: BTreeMap::new(),
            dead: BTreeSet::new(),
            now: Instant::now(),
        }
    }

    fn peer(&mut self, node: u64) -> &mut PeerReports {
        self.peers.entry(NodeId(node)).or_default()
    }

    fn alive(&self) -> BTreeMap<NodeId, PeerReports> {
        let mut peers = self.peers.clone();
        peers.retain(|node, _| !self.dead.contains(node));
        peers
    }

    fn apply(&mut self, step: Step) {
        let now = self.now;
        match step {
            Step::Assign(cluster, ports, live) => {
                let endpoints = ports.into_iter().map(|(port, is_shared)| Probed {
                    address: address(port),
                    is_shared,
                });
                let live = live.into_iter().map(NodeId).collect();
                self.merger
                    .assign(&key(cluster), &Vec::from_iter(endpoints), &live);
            }
            Step::Report(0, cluster, verdicts, seconds) => {
                self.local.insert(key(cluster), report(&verdicts, seconds));
            }
            Step::Report(node, cluster, verdicts, seconds) => {
                let received = ReceivedReport {
                    report: report(&verdicts, seconds),
                    received: now,
                };
                self.peer(node).clusters.insert(key(cluster), received);
            }
            Step::Withdraw(0, cluster) => self.local.remove(&key(cluster)),
            Step::Withdraw(node, cluster) => self.peer(node).clusters.remove(&key(cluster)),
            Step::Lease(node, has) => {
                let peer = self.peer(node);
                (peer.renewed, peer.is_held) = (has.then_some(now), has && peer.is_held);
            }
            Step::Hold(node, is_held) => {
                let peer = self.peer(node);
                peer.is_held = is_held && peer.renewed.is_some();
            }
            Step::Toggle(node) => {
                if !self.dead.remove(&NodeId(node)) {
                    self.dead.insert(NodeId(node));
                }
            }
            Step::Wait(seconds) => self.now += Duration::from_secs(seconds),
        }
        self.merger.set_local_reports(&self.local);
        self.merger.set_peers(self.alive());
    }

    fn merge(&mut self) -> usize {
        self.merger.merge(self.now)
    }

    fn full_merge(&self, previous: &HealthView) -> HealthView {
        let peers = self.alive();
        let mut received = Vec::new();
        for (&node, reports) in &peers {
            for (cluster, item) in reports.clusters.iter() {
                let age = match reports.renewed {
                    _ if reports.is_held => Duration::ZERO,
                    Some(renewed) if self.now - renewed <= REPORT_LEASE => Duration::ZERO,
                    Some(_) => Duration::MAX,
                    None => self.now - item.received,
                };
                let report = &item.report;
                received.push(Received {
                    node,
                    cluster,
                    report,
                    age,
                });
            }
        }
        let local = self.local.iter();
        let evidence = Evidence {
            local_id: LOCAL,
            local_reports: &local
                .map(|(key, item)| (key.clone(), item.clone()))
                .collect(),
            received: &received,
        };
        merge(&evidence, self.merger.assignment(), previous)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn the_incremental_merge_equals_the_full_one(
        steps in prop::collection::vec((step(), any::<bool>()), 0..100),
    ) {
        let mut world = World::new();
        for (step, merges) in steps {
            world.apply(step);
            if merges {
                let expected = world.full_merge(world.merger.view());
                world.merge();
                prop_assert_eq!(world.merger.view(), &expected);
                prop_assert_eq!(world.merge(), 0);
            }
        }
    }
}

#[test]
fn work_is_proportional_to_the_changes() {
    const CLUSTERS: u16 = 2000;
    let verdict = |node, cluster, healthy| Step::Report(node, cluster, [(1, healthy)].into(), 60);
    let mut world = World::new();
    world.apply(Step::Lease(1, true));
    for cluster in 0..CLUSTERS {
        world.apply(Step::Assign(cluster, [(1, true)].into(), [1].into()));
    }
    assert_eq!(world.merge(), usize::from(CLUSTERS));
    for cluster in 0..CLUSTERS {
        world.apply(verdict(1, cluster, true));
        assert_eq!(world.merge(), 1, "a first result merges only its cluster");
    }
    for _ in 0..100 {
        world.apply(Step::Wait(5));
        world.apply(Step::Lease(1, true));
        assert_eq!(world.merge(), 0, "a renewal merges no cluster");
    }
    let before = world.merger.view().clone();
    assert_eq!(before.clusters.len(), usize::from(CLUSTERS));
    world.apply(verdict(1, 7, false));
    assert_eq!(world.merge(), 1);
    let changes = world.merger.view().clusters.changed_since(&before.clusters);
    assert!(changes.map(|change| change.cluster).eq([&key(7)]));

    world.apply(Step::Wait(REPORT_LEASE.as_secs() + 1));
    assert_eq!(world.merge(), usize::from(CLUSTERS));
    assert!(world.merger.view().clusters.is_empty(), "the lease expired");
    assert_eq!(world.merge(), 0);
    assert!(world.merger.expiries.is_empty());
}

#[test]
fn a_recalled_failure_lasts_until_the_first_verdict_or_its_expiry() {
    use crate::Health::{Healthy, Unhealthy, Unknown};
    let (cluster, start) = (Arc::<str>::from("default/a"), Instant::now());
    let addresses = [1, 2, 3].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
    let mut merger = Merger::new(NodeId(1));
    let probed = addresses.map(|address| Probed {
        address,
        is_shared: true,
    });
    merger.assign(&cluster, &probed, &[NodeId(1)].into());
    let until = start + Duration::from_secs(10);
    merger.recall(cluster.clone(), [addresses[0], addresses[1]].into(), until);
    let mut health = |reports: &Reports, now| {
        merger.set_local_reports(reports);
        merger.merge(now);
        addresses.map(|address| merger.view().health(&cluster, address))
    };
    let (none, mut passed) = (Reports::default(), Reports::default());
    (passed.edit(&cluster).verdicts).insert(addresses[0], Verdict::Healthy);
    assert_eq!(health(&none, start), [Unhealthy, Unhealthy, Unknown]);
    assert_eq!(health(&passed, start), [Healthy, Unhealthy, Unknown]);
    assert_eq!(health(&none, until), [Unknown, Unhealthy, Unknown]);
    assert_eq!(health(&none, until + Duration::from_secs(1)), [Unknown; 3]);
}
