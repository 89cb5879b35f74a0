//! Tests of the bootstrap protocol: single decisions, and random interleavings of a few nodes.

use super::*;
use proptest::prelude::*;
use proptest::test_runner::TestCaseError;

fn address(id: u64) -> HostPort {
    format!("n{id}.test:2380").parse().unwrap()
}

fn local(id: u64, expect: usize) -> LocalNode {
    LocalNode {
        id: NodeId(id),
        peer_addr: address(id),
        mesh: None,
        expect,
        has_seeds: true,
        listened: true,
        promise: None,
    }
}

fn peer(id: u64, expect: usize) -> PeerNode {
    PeerNode {
        id: NodeId(id),
        name: format!("n{id}").parse().unwrap(),
        peer_addr: address(id),
        mesh: None,
        expect,
        promise: None,
    }
}

fn set(ids: &[u64]) -> BootstrapSet {
    BootstrapSet(ids.iter().map(|&id| (NodeId(id), address(id))).collect())
}

#[test]
fn a_single_node_listens_then_bootstraps() {
    let mut node = LocalNode {
        has_seeds: false,
        listened: false,
        ..local(1, 1)
    };
    assert_eq!(next_step(&node, &[]), Step::Wait(Waiting::Listening));
    node.listened = true;
    assert_eq!(next_step(&node, &[]), Step::Promise(set(&[1])));
    node.promise = Some(set(&[1]));
    assert_eq!(next_step(&node, &[]), Step::Bootstrap(set(&[1])));
}

#[test]
fn nodes_listen_before_promising() {
    let node = LocalNode {
        listened: false,
        ..local(1, 3)
    };
    let promised = PeerNode {
        promise: Some(set(&[1, 2, 3])),
        ..peer(3, 3)
    };
    let others = [peer(2, 3), promised];
    assert_eq!(next_step(&node, &others), Step::Wait(Waiting::Listening));
    let listened = LocalNode {
        listened: true,
        ..node.clone()
    };
    let step = next_step(&listened, &others);
    assert_eq!(step, Step::Promise(set(&[1, 2, 3])));
    // A restarted node also listens first, because its promise may be stale.
    let restarted = LocalNode {
        promise: Some(set(&[1, 2, 3])),
        ..node.clone()
    };
    let step = next_step(&restarted, &others);
    assert_eq!(step, Step::Wait(Waiting::Listening));
    // An existing mesh is joined immediately.
    let member = PeerNode {
        mesh: Some(MeshId(9)),
        ..peer(4, 3)
    };
    let step = next_step(&node, &[member]);
    assert!(matches!(step, Step::Join { .. }), "{step:?}");
}

#[test]
fn a_joining_node_never_bootstraps_alone() {
    assert_eq!(next_step(&local(1, 1), &[]), Step::Wait(Waiting::ForMesh));
    // Nor does a node that promised a larger set in an earlier run.
    let before = LocalNode {
        has_seeds: false,
        promise: Some(set(&[1, 2])),
        ..local(1, 1)
    };
    let elsewhere = PeerNode {
        promise: Some(set(&[2, 3])),
        ..peer(2, 2)
    };
    let step = next_step(&before, &[elsewhere]);
    assert_eq!(step, Step::Wait(Waiting::ForMesh));
}

#[test]
fn an_existing_mesh_is_joined_regardless_of_bootstrap_expect() {
    let mesh = MeshId(9);
    let member = PeerNode {
        mesh: Some(mesh),
        ..peer(2, 3)
    };
    for expect in [1, 3] {
        let step = next_step(&local(1, expect), std::slice::from_ref(&member));
        assert_eq!(
            step,
            Step::Join {
                mesh,
                peer_addrs: vec![address(2)]
            }
        );
    }
    let foreign = PeerNode {
        mesh: Some(MeshId(8)),
        ..peer(3, 3)
    };
    let step = next_step(&local(1, 3), &[member, foreign]);
    assert_eq!(step, Step::Wait(Waiting::TwoMeshes(MeshId(8), MeshId(9))));
}

#[test]
fn another_mesh_is_joined_once_the_promised_set_is_abandoned() {
    let promised = |id| LocalNode {
        promise: Some(set(&[1, 2])),
        ..local(id, 2)
    };
    let member = |id| PeerNode {
        mesh: Some(MeshId(9)),
        ..peer(id, 2)
    };
    // Node 1 may be bootstrapping right now.
    let step = next_step(&promised(2), &[peer(1, 2), member(3)]);
    assert_eq!(step, Step::Wait(Waiting::PromisedElsewhere(MeshId(9))));
    // Node 1 knows that it is not. Once it has joined, node 2 follows.
    let step = next_step(&promised(1), &[peer(2, 2), member(3)]);
    assert!(matches!(step, Step::Join { .. }), "{step:?}");
    let step = next_step(&promised(2), &[member(1), member(3)]);
    assert!(matches!(step, Step::Join { .. }), "{step:?}");
    // The mesh of the promised set itself does not count as another mesh.
    let founded = PeerNode {
        mesh: Some(set(&[1, 2]).mesh_id()),
        ..peer(2, 2)
    };
    let step = next_step(&promised(1), &[founded]);
    assert_eq!(step, Step::Bootstrap(set(&[1, 2])));
}

#[test]
fn an_abandoned_promise_is_replaced_only_by_a_larger_one() {
    let promised = |id, ids: &[u64]| PeerNode {
        promise: Some(set(ids)),
        ..peer(id, 3)
    };
    let node = LocalNode {
        promise: Some(set(&[1, 2, 3])),
        ..local(1, 3)
    };
    // Node 2's set includes node 1, but is no larger than the one that node 1 abandoned.
    let split = [promised(2, &[1, 2, 4]), promised(3, &[2, 3, 4])];
    let step = next_step(&node, &split);
    let missing = Waiting::ForNodes {
        seen: 3,
        expected: 4,
    };
    assert_eq!(step, Step::Wait(missing));
    let [two, three] = split;
    let step = next_step(&node, &[two, three, peer(4, 3)]);
    assert_eq!(step, Step::Promise(set(&[1, 2, 3, 4])));
}

#[test]
fn does_not_wait_for_nodes_that_need_a_larger_set() {
    let promised = |id, ids: &[u64]| PeerNode {
        promise: Some(set(ids)),
        ..peer(id, 3)
    };
    // Node 3 has abandoned a set of four.
    let abandoned = promised(3, &[3, 5, 6, 7]);
    let others = [
        peer(2, 3),
        abandoned,
        peer(4, 3),
        promised(5, &[5, 6, 7, 8]),
    ];
    let step = next_step(&local(1, 3), &others);
    assert_eq!(step, Step::Promise(set(&[1, 2, 4])));
}

#[test]
fn reports_a_bootstrap_expect_mismatch() {
    let step = next_step(&local(1, 3), &[peer(2, 5), peer(3, 3)]);
    let Step::Wait(waiting) = step else {
        panic!("{step:?}")
    };
    assert!(
        waiting.to_string().contains("n2 has --bootstrap-expect 5"),
        "{waiting}"
    );
}

/// What a node gossips: its mesh and its promise.
type Announcement = (Option<MeshId>, Option<BootstrapSet>);

/// Simulates the loop in `bootstrap` for several nodes.
struct World {
    nodes: Vec<LocalNode>,
    /// Each node's announcements so far; the last is current.
    announcements: Vec<Vec<Announcement>>,
    bootstrapped: Option<BootstrapSet>,
}

/// How stale a node's view of each peer is; `None` if the peer is not visible.
type View = [Option<u8>; 8];

impl World {
    /// `servers` nodes with `--bootstrap-expect expect`, and `joiners` nodes that only join.
    fn new(expect: usize, servers: usize, joiners: usize) -> Self {
        let mut nodes: Vec<LocalNode> = (0..servers as u64).map(|id| local(id, expect)).collect();
        if expect == 1 {
            nodes[0].has_seeds = false;
        }
        nodes.extend((0..joiners as u64).map(|id| local(100 + id, 1)));
        let announcements = vec![vec![(None, None)]; nodes.len()];
        let bootstrapped = None;
        Self {
            nodes,
            announcements,
            bootstrapped,
        }
    }

    fn mesh(&self, at: usize) -> Option<MeshId> {
        self.announcements[at].last().unwrap().0
    }

    /// The peers as node `at` sees them.
    fn others(&self, at: usize, view: View) -> Vec<PeerNode> {
        let other = |i: usize| {
            let (announcements, age) = (&self.announcements[i], usize::from(view[i]?));
            let (mesh, promise) =
                announcements[announcements.len().saturating_sub(1 + age)].clone();
            let node = peer(self.nodes[i].id.0, self.nodes[i].expect);
            (i != at).then_some(PeerNode {
                mesh,
                promise,
                ..node
            })
        };
        (0..self.nodes.len()).filter_map(other).collect()
    }

    /// Node `at` takes one step.
    fn act(&mut self, at: usize, view: View) -> Result<(), TestCaseError> {
        if self.mesh(at).is_some() {
            return Ok(());
        }
        let id = self.nodes[at].id;
        let (mesh, promise) = match next_step(&self.nodes[at], &self.others(at, view)) {
            Step::Promise(set) => {
                prop_assert!(set.0.contains_key(&id), "promised without itself");
                (None, Some(set))
            }
            Step::Bootstrap(set) => {
                let members = self
                    .nodes
                    .iter()
                    .filter(|node| set.0.contains_key(&node.id));
                for node in members {
                    prop_assert_eq!(node.promise.as_ref(), Some(&set));
                }
                prop_assert!(self.bootstrapped.is_none(), "a second mesh");
                self.bootstrapped = Some(set.clone());
                (Some(set.mesh_id()), Some(set))
            }
            Step::Join { mesh, .. } => (Some(mesh), self.nodes[at].promise.clone()),
            // The log eventually reaches every initial member.
            Step::Wait(Waiting::ForInitiator(_)) if self.bootstrapped.is_some() => {
                let bootstrapped = self.bootstrapped.as_ref().unwrap();
                prop_assert_eq!(self.nodes[at].promise.as_ref(), Some(bootstrapped));
                (Some(bootstrapped.mesh_id()), Some(bootstrapped.clone()))
            }
            Step::Wait(_) => return Ok(()),
        };
        self.nodes[at].promise.clone_from(&promise);
        self.announcements[at].push((mesh, promise));
        Ok(())
    }
}

/// `--bootstrap-expect` and the number of nodes started with it, which is less than twice as large.
fn bootstrap_sizes() -> impl Strategy<Value = (usize, usize)> {
    (1usize..=3).prop_flat_map(|expect| (Just(expect), expect..2 * expect))
}

proptest! {
    /// With any stale views and any schedule, at most one mesh is bootstrapped. Once all nodes see
    /// each other, all of them end up in it.
    #[test]
    fn every_interleaving_ends_in_one_mesh(
        sizes in bootstrap_sizes(),
        joiners in 0usize..3,
        schedule in prop::collection::vec((0usize..8, any::<View>()), 0..100),
    ) {
        let (expect, servers) = sizes;
        let mut world = World::new(expect, servers, joiners);
        let count = world.nodes.len();
        for (at, view) in schedule {
            world.act(at % count, view.map(|age| age.map(|age| age % 4)))?;
        }
        // Each node promises at most a few sets, and joins once.
        for at in (0..count).cycle().take(4 * count * count) {
            world.act(at, [Some(0); 8])?;
        }
        let first = world.mesh(0);
        prop_assert!(first.is_some(), "no node bootstrapped: {:?}", world.nodes);
        prop_assert!((0..count).all(|at| world.mesh(at) == first), "{:?}", world.announcements);
    }
}
