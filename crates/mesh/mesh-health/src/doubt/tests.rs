//! Tests of when a doubt begins and ends.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

const EVERY: Duration = Duration::from_secs(2);

struct Node {
    doubts: Doubts,
    now: Instant,
    nodes: usize,
    unreachable: Option<SocketAddr>,
}

fn address(port: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], port))
}

/// An endpoint that `unhealthy` of three other nodes report as failing.
fn endpoint(port: u16, unhealthy: usize, own: Option<Verdict>) -> Opinions {
    Opinions {
        address: address(port),
        is_prober: false,
        own,
        peers: Tally {
            healthy: 3 - unhealthy,
            unhealthy,
        },
    }
}

impl Node {
    fn new(nodes: usize) -> Self {
        Self {
            doubts: Doubts::default(),
            now: Instant::now(),
            nodes,
            unreachable: None,
        }
    }

    fn review(&mut self, cluster: &str, opinions: &[Opinions]) -> Review {
        self.now += Duration::from_secs(1);
        let evidence = Evidence {
            opinions,
            every: EVERY,
            nodes: self.nodes,
            now: self.now,
        };
        let is_unreachable = |address| Some(address) == self.unreachable;
        self.doubts
            .review(&cluster.into(), &evidence, is_unreachable)
    }

    /// Whether it doubts the endpoint at port 1 after so many seconds with these verdicts.
    fn doubts_after(&mut self, seconds: u64, opinions: &[Opinions]) -> bool {
        for _ in 0..seconds {
            self.review("a", opinions);
        }
        self.doubts.contains("a", address(1))
    }
}

#[test]
fn only_a_lasting_dispute_is_doubted() {
    let (mut node, spare) = (Node::new(4), endpoint(2, 0, None));
    assert!(!node.doubts_after(2, &[endpoint(1, 1, None), spare]));
    assert!(!node.doubts_after(60, &[endpoint(1, 3, None), spare]));
    assert!(node.doubts_after(4, &[endpoint(1, 2, None), spare]));
}

#[test]
fn a_verdict_that_leaves_no_endpoint_is_doubted_at_once() {
    let mut node = Node::new(4);
    assert!(node.doubts_after(1, &[endpoint(1, 3, None)]));
    let working = endpoint(1, 3, Some(Verdict::Healthy));
    assert!(node.doubts_after(600, &[working]));
    let spare = endpoint(2, 0, None);
    assert!(!node.doubts_after(6, &[working, spare]), "the probers win");
}

#[test]
fn an_unreachable_endpoint_is_not_probed() {
    let mut node = Node::new(4);
    node.unreachable = Some(address(1));
    assert!(!node.doubts_after(10, &[endpoint(1, 3, None)]));
    node.unreachable = None;
    assert!(node.doubts_after(1, &[endpoint(1, 3, None)]));
}

#[test]
fn a_doubt_outlasts_probers_that_flap() {
    let (mut node, spare) = (Node::new(4), endpoint(2, 0, None));
    let reported = |unhealthy| [endpoint(1, unhealthy, Some(Verdict::Healthy)), spare];
    assert!(node.doubts_after(4, &reported(2)));
    for _ in 0..5 {
        for unhealthy in [0, 2] {
            assert!((0..10).all(|_| node.doubts_after(1, &reported(unhealthy))));
        }
    }
    assert!(!node.doubts_after(LINGER.as_secs(), &reported(0)));
    assert_eq!(node.doubts.clusters().count(), 0);
}

#[test]
fn in_a_large_cell_news_from_a_prober_restarts_the_probe() {
    let mut node = Node::new(300);
    assert!(node.doubts_after(1, &[endpoint(1, 2, None)]));
    assert!(!node.doubts_after(1, &[endpoint(1, 3, Some(Verdict::Healthy))]));
    assert!(node.doubts_after(1, &[endpoint(1, 3, None)]));
}

#[test]
fn each_prober_that_turns_unhealthy_is_reported_once() {
    let mut node = Node::new(4);
    let reported = [0, 1, 1, 2, 1, 0].map(|unhealthy| {
        let review = node.review("a", &[endpoint(1, unhealthy, None)]);
        review.newly_failing.len()
    });
    assert_eq!(reported, [0, 1, 0, 1, 0, 0]);
}

#[test]
fn a_total_outage_is_doubted_only_up_to_the_limits() {
    let mut node = Node::new(4);
    let all = Vec::from_iter((0..100).map(|port| endpoint(port, 3, None)));
    node.review("a", &all);
    assert_eq!(node.doubts.count, CLUSTER_DOUBTS_MAX);
    for cluster in 0..100 {
        node.review(&cluster.to_string(), &all);
    }
    assert_eq!(node.doubts.count, DOUBTS_MAX);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_cell_of_any_size_probes_no_more_than_a_small_one(nodes in 0..2000usize) {
        prop_assert!(nodes <= FULL_RATE_NODES_MAX * slowdown(nodes) as usize);
    }

    #[test]
    fn doubts_are_bounded_and_end_when_the_probers_agree(
        nodes in 4..40usize,
        rounds in prop::collection::vec(
            prop::collection::vec((0..=3usize, any::<Option<bool>>(), any::<bool>()), 0..40),
            0..30,
        ),
    ) {
        let mut node = Node::new(nodes);
        let verdict = |passes| if passes { Verdict::Healthy } else { Verdict::Unhealthy };
        let mut before = Vec::new();
        for round in rounds {
            let opinions = (0..).zip(round).map(|(port, (unhealthy, own, is_prober))| Opinions {
                is_prober,
                ..endpoint(port, unhealthy, own.map(verdict))
            });
            let opinions = Vec::from_iter(opinions);
            let review = node.review("a", &opinions);
            let is_doubted = |endpoint: &&Opinions| node.doubts.contains("a", endpoint.address);
            prop_assert!(opinions.iter().filter(is_doubted).all(|endpoint| !endpoint.is_prober));
            let now = Vec::from_iter(opinions.iter().filter(is_doubted).map(|endpoint| endpoint.address));
            prop_assert_eq!(node.doubts.count, now.len());
            prop_assert!(now.len() <= CLUSTER_DOUBTS_MAX);
            prop_assert_eq!(review.has_changed, now != before);
            before = now;
        }
        let healthy = Vec::from_iter((0..40).map(|port| endpoint(port, 0, None)));
        node.doubts_after(LINGER.as_secs(), &healthy);
        prop_assert_eq!((node.doubts.count, node.doubts.clusters().count()), (0, 0));
    }
}
