//! The rule of forming a mesh, on its own and in every interleaving of a few nodes.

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
fn a_lone_node_listens_then_founds() {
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
fn founders_listen_first_however_many_they_are() {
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
    // Nor does one keep a promise before that: it may be old.
    let restarted = LocalNode {
        promise: Some(set(&[1, 2, 3])),
        ..node.clone()
    };
    let step = next_step(&restarted, &others);
    assert_eq!(step, Step::Wait(Waiting::Listening));
    // A mesh that was heard of is joined at once.
    let member = PeerNode {
        mesh: Some(MeshId(9)),
        ..peer(4, 3)
    };
    let step = next_step(&node, &[member]);
    assert!(matches!(step, Step::Join { .. }), "{step:?}");
}

#[test]
fn a_joiner_never_founds_alone() {
    assert_eq!(next_step(&local(1, 1), &[]), Step::Wait(Waiting::ForMesh));
    // Nor does one that was to found a mesh with others, in an earlier life.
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
fn an_existing_mesh_is_joined_whatever_is_expected() {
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
fn another_mesh_is_joined_once_the_promised_set_cannot_be_founded() {
    let promised = |id| LocalNode {
        promise: Some(set(&[1, 2])),
        ..local(id, 2)
    };
    let member = |id| PeerNode {
        mesh: Some(MeshId(9)),
        ..peer(id, 2)
    };
    // Node 1 may be founding at this moment.
    let step = next_step(&promised(2), &[peer(1, 2), member(3)]);
    assert_eq!(step, Step::Wait(Waiting::PromisedElsewhere(MeshId(9))));
    // It knows that it is not, and then the others know it, too.
    let step = next_step(&promised(1), &[peer(2, 2), member(3)]);
    assert!(matches!(step, Step::Join { .. }), "{step:?}");
    let step = next_step(&promised(2), &[member(1), member(3)]);
    assert!(matches!(step, Step::Join { .. }), "{step:?}");
    // Its own set's mesh, which the others founded first, is not another one.
    let founded = PeerNode {
        mesh: Some(set(&[1, 2]).mesh_id()),
        ..peer(2, 2)
    };
    let step = next_step(&promised(1), &[founded]);
    assert_eq!(step, Step::Bootstrap(set(&[1, 2])));
}

#[test]
fn a_lost_promise_is_exchanged_for_a_larger_one_only() {
    let promised = |id, ids: &[u64]| PeerNode {
        promise: Some(set(ids)),
        ..peer(id, 3)
    };
    let node = LocalNode {
        promise: Some(set(&[1, 2, 3])),
        ..local(1, 3)
    };
    // The set of node 2 is open to node 1, and as small as the one that it gives up.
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
fn nobody_waits_for_who_may_promise_larger_sets_only() {
    let promised = |id, ids: &[u64]| PeerNode {
        promise: Some(set(ids)),
        ..peer(id, 3)
    };
    // Node 3 gave up a set of four.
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
fn unequal_expectations_are_named() {
    let step = next_step(&local(1, 3), &[peer(2, 5), peer(3, 3)]);
    let Step::Wait(waiting) = step else {
        panic!("{step:?}")
    };
    assert!(
        waiting.to_string().contains("n2 has --bootstrap-expect 5"),
        "{waiting}"
    );
}

/// What a node tells of itself: its mesh and its promise.
type Announcement = (Option<MeshId>, Option<BootstrapSet>);

/// Nodes as `form` would drive them.
struct World {
    nodes: Vec<LocalNode>,
    /// All that each told so far; the last is what holds.
    announcements: Vec<Vec<Announcement>>,
    bootstrapped: Option<BootstrapSet>,
}

/// How old the news are that a node has of each of the others; `None`: it does not see that one.
type View = [Option<u8>; 8];

impl World {
    /// So many nodes that shall found a mesh of `expect`, and some that only join.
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

    /// The others as node `at` sees them.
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

    /// Node `at` looks at the others and acts.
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
            // The log reaches every founder at some time.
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

/// How many nodes found a mesh, and how many start to: so many that two of them cannot found two.
fn bootstrap_sizes() -> impl Strategy<Value = (usize, usize)> {
    (1usize..=3).prop_flat_map(|expect| (Just(expect), expect..2 * expect))
}

proptest! {
    /// Whatever each node sees, however old it is, and whenever it acts, at most one mesh is ever
    /// founded; and once all see each other, everybody ends in that mesh.
    #[test]
    fn every_interleaving_ends_in_one_mesh(
        (expect, founders) in bootstrap_sizes(),
        joiners in 0usize..3,
        schedule in prop::collection::vec((0usize..8, any::<View>()), 0..100),
    ) {
        let mut world = World::new(expect, founders, joiners);
        let count = world.nodes.len();
        for (at, view) in schedule {
            world.act(at % count, view.map(|age| age.map(|age| age % 4)))?;
        }
        // Each promises a few sets at most, and joins once.
        for at in (0..count).cycle().take(4 * count * count) {
            world.act(at, [Some(0); 8])?;
        }
        let first = world.mesh(0);
        prop_assert!(first.is_some(), "nobody founded: {:?}", world.nodes);
        prop_assert!((0..count).all(|at| world.mesh(at) == first), "{:?}", world.announcements);
    }
}
