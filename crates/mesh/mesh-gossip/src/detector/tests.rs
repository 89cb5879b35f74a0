//! Tests of many detectors on a network without delay.

use model::NodeId;
use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const ROUND_TICKS: u32 = INTERVALS_PER_ROUND * TICKS_PER_INTERVAL;
/// Four seconds at the default interval.
const DETECTION_TICKS: u32 = 40;

fn target(node: usize, cell: u64) -> Target {
    Target {
        id: id(node),
        address: address(node),
        cell: CellId(cell),
        heartbeat: 1,
    }
}

fn id(node: usize) -> IncarnationId {
    IncarnationId {
        node: NodeId(node as u64),
        generation: 1,
    }
}

fn address(node: usize) -> SocketAddr {
    ([10, 0, 0, 1], node as u16).into()
}

/// Node 0 is a server, and the others form cells of `size`.
struct Network {
    nodes: Vec<Detector>,
    size: usize,
    dead: BTreeSet<usize>,
    blocked: BTreeSet<(usize, usize)>,
    loss: f64,
    rng: StdRng,
    now: u32,
    sent: usize,
}

impl Network {
    fn new(agents: usize, size: usize, seed: u64) -> Self {
        let cell = |node: usize| node.div_ceil(size) as u64;
        let start = |node| {
            let mut detector = Detector::new(id(node), CellId(cell(node)));
            let others = (1..=agents).filter(|it| *it != node);
            for other in others.filter(|it| node == 0 || cell(*it) == cell(node)) {
                detector.watch(target(other, cell(other)));
            }
            detector.set_observers(Vec::from_iter((node > 0).then(|| address(0))));
            detector
        };
        let mut network = Self {
            nodes: (0..=agents).map(start).collect(),
            size,
            dead: BTreeSet::new(),
            blocked: BTreeSet::new(),
            loss: 0.0,
            rng: StdRng::seed_from_u64(seed),
            now: 0,
            sent: 0,
        };
        network.run(ROUND_TICKS + (seed % 9) as u32);
        network.assert_agreement();
        network.take_changes();
        network
    }

    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.now += 1;
            for node in 0..self.nodes.len() {
                if self.dead.contains(&node) {
                    continue;
                }
                let mut outgoing = Outgoing::new();
                if (self.now + 4 * node as u32).is_multiple_of(ROUND_TICKS) {
                    outgoing = self.nodes[node].start_round();
                }
                outgoing.extend(self.nodes[node].tick());
                for (to, message) in outgoing {
                    self.send(node, to.port().into(), &message);
                }
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, message: &PingMessage) {
        self.sent += 1;
        let is_blocked = self.blocked.contains(&(from.min(to), from.max(to)));
        if is_blocked || self.dead.contains(&to) || self.rng.random_bool(self.loss) {
            return;
        }
        match message {
            PingMessage::Pong(id) => self.nodes[to].receive_pong(*id),
            PingMessage::Suspects(ids) => {
                (ids.iter()).for_each(|id| self.nodes[to].receive_suspect(*id));
            }
            _ => {}
        }
        if let Some((next, response)) = message.respond(id(to), address(from)) {
            self.send(to, next.port().into(), &response);
        }
    }

    fn take_changes(&mut self) -> BTreeSet<usize> {
        let changes = self.nodes.iter_mut().flat_map(Detector::take_changes);
        changes.map(|id| id.node.0 as usize).collect()
    }

    fn assert_agreement(&self) {
        let running = (0..self.nodes.len()).filter(|it| !self.dead.contains(it));
        for node in running {
            for other in (1..self.nodes.len()).filter(|it| *it != node) {
                let is_watched = node == 0 || node.div_ceil(self.size) == other.div_ceil(self.size);
                let expected = is_watched.then(|| !self.dead.contains(&other));
                let actual = self.nodes[node].is_alive(id(other));
                assert_eq!(actual, expected, "{node} about {other}");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 32,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_nodes_that_die_together_are_found_and_so_is_their_return(
        dead in prop::collection::btree_set(1..=24_usize, 1..24),
        seed: u64,
    ) {
        let mut network = Network::new(24, 8, seed);
        network.dead = dead.clone();
        network.run(DETECTION_TICKS);
        network.assert_agreement();
        prop_assert_eq!(network.take_changes(), dead);
        network.dead.clear();
        network.run(2 * ROUND_TICKS);
        network.assert_agreement();
    }

    #[test]
    fn a_tenth_of_all_datagrams_can_be_lost(victim in 1..=16_usize, seed: u64) {
        let mut network = Network::new(16, 16, seed);
        network.loss = 0.1;
        network.run(200);
        network.dead.insert(victim);
        network.run(DETECTION_TICKS);
        network.assert_agreement();
        prop_assert_eq!(network.take_changes(), [victim].into());
    }
}

#[test]
fn a_whole_cell_that_dies_is_found_by_the_server() {
    let mut network = Network::new(32, 16, 0);
    network.dead.extend(17..=32);
    network.run(DETECTION_TICKS);
    network.assert_agreement();
}

#[test]
fn a_peer_that_is_only_reachable_through_others_is_alive() {
    let mut network = Network::new(4, 4, 0);
    network.blocked.extend([(1, 2), (0, 2)]);
    network.run(200);
    assert_eq!(network.take_changes(), BTreeSet::new());
}

#[test]
fn idle_traffic_per_node_does_not_grow_with_the_mesh() {
    for agents in [32, 320] {
        let mut network = Network::new(agents, 16, 0);
        network.sent = 0;
        network.run(10 * ROUND_TICKS);
        // Two pings and two pongs in a round, and the server's share.
        assert!(network.sent <= 10 * agents * 33 / 8, "{}", network.sent);
    }
}

#[test]
fn more_checks_than_pings_take_turns() {
    let mut server = Detector::new(id(0), CellId::SERVERS);
    (1..=1000).for_each(|node| server.watch(target(node, node as u64)));
    let mut pings = BTreeMap::<SocketAddr, u32>::new();
    while server.needs_ticks() {
        let outgoing = server.tick();
        assert!(outgoing.len() <= PINGS_PER_TICK_MAX);
        for (to, _) in outgoing {
            *pings.entry(to).or_default() += 1;
        }
    }
    assert_eq!(server.take_changes().len(), 1000);
    assert!(pings.len() == 1000 && pings.values().all(|count| *count >= PINGS_MIN));
}

#[test]
fn heartbeats_do_not_keep_a_peer_alive() {
    let mut detector = Detector::new(id(0), CellId::SERVERS);
    let (mut peer, mut sent) = (target(1, 0), Outgoing::new());
    for _ in 0..2 * TIMEOUT_TICKS {
        peer.heartbeat += 1;
        detector.set_members([peer]);
        sent.extend(detector.tick());
    }
    assert_eq!(detector.is_alive(id(1)), Some(false));
    assert!(!sent.is_empty());
    assert!(
        sent.iter()
            .all(|(_, message)| *message == PingMessage::Ping(id(1)))
    );
}

#[test]
fn a_death_is_found_among_more_cells_than_one_round_can_check() {
    let mut server = Detector::new(id(0), CellId::SERVERS);
    for node in 1..=3000 {
        server.watch(target(node, node as u64));
        server.receive_pong(id(node));
    }
    for tick in 0..8 * ROUND_TICKS {
        if tick.is_multiple_of(ROUND_TICKS) {
            server.start_round();
        }
        for (to, _) in server.tick().into_iter().filter(|it| it.0 != address(7)) {
            server.receive_pong(id(to.port().into()));
        }
    }
    assert_eq!(server.is_alive(id(7)), Some(false));
}
