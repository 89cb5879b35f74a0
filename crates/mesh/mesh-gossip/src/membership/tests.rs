//! Tests of the membership rules, without a network.

use super::*;
use crate::metadata::tests::metadata;

const INTERVAL: Duration = Duration::from_millis(500);

struct FakeNode {
    id: ChitchatId,
    state: NodeState,
    live: bool,
}

fn fake_node(node: u64, generation: u64, name: &str) -> FakeNode {
    let id = ChitchatId::new(
        NodeId(node).to_string(),
        generation,
        ([127, 0, 0, 1], 7946).into(),
    );
    let mut state = NodeState::for_test();
    for (key, value) in metadata(node, name).encode().unwrap() {
        state.set(key, value);
    }
    FakeNode {
        id,
        state,
        live: true,
    }
}

struct Fixture {
    membership: Membership,
    start: Instant,
    context: UpdateContext,
}

impl Fixture {
    fn new() -> Self {
        let start = Instant::now();
        let wall = SystemTime::UNIX_EPOCH;
        let context = UpdateContext {
            now: start,
            wall,
            mesh_id: None,
        };
        Self {
            membership: Membership::new(NodeId(1), CellId::SERVERS, INTERVAL),
            start,
            context,
        }
    }

    fn update(&mut self, after: u32, nodes: &[&FakeNode]) -> Peers {
        self.context.now = self.start + INTERVAL * after;
        self.context.wall = SystemTime::UNIX_EPOCH + INTERVAL * after;
        let snapshots = nodes.iter().map(|node| NodeSnapshot {
            id: &node.id,
            state: &node.state,
            live: node.live,
        });
        self.membership.update(snapshots, self.context)
    }
}

fn liveness(peers: &Peers, node: u64) -> Option<(Liveness, u64)> {
    peers
        .peer(NodeId(node))
        .map(|peer| (peer.liveness, peer.generation))
}

#[test]
fn a_peer_goes_down_and_recovers_with_correct_timestamps() {
    let mut fixture = Fixture::new();
    let mut b = fake_node(2, 1, "b");
    fixture.update(0, &[&b]);
    b.live = false;
    let down = fixture.update(10, &[&b]);
    assert_eq!(liveness(&down, 2), Some((Liveness::Down, 1)));
    assert!(down.alive_ids().is_empty());
    let later = fixture.update(20, &[&b]);
    assert!(later.is_same(&down), "nothing changed");
    assert_eq!(
        later.peer(NodeId(2)).unwrap().since,
        SystemTime::UNIX_EPOCH + INTERVAL * 10
    );
    b.live = true;
    assert_eq!(
        liveness(&fixture.update(21, &[&b]), 2),
        Some((Liveness::Alive, 1))
    );
}

#[test]
fn an_unconfirmed_peer_is_not_immediately_down() {
    let mut fixture = Fixture::new();
    let mut b = fake_node(2, 1, "b");
    b.live = false;
    assert_eq!(liveness(&fixture.update(0, &[&b]), 2), None);
    assert_eq!(
        liveness(&fixture.update(UNCONFIRMED_INTERVALS, &[&b]), 2),
        Some((Liveness::Down, 1))
    );
}

#[test]
fn a_leave_takes_effect_while_heartbeats_continue() {
    let mut fixture = Fixture::new();
    let mut b = fake_node(2, 1, "b");
    fixture.update(0, &[&b]);
    b.state.set(LEFT_KEY, "1");
    assert_eq!(
        liveness(&fixture.update(1, &[&b]), 2),
        Some((Liveness::Left, 1))
    );
}

#[test]
fn the_live_or_latest_incarnation_represents_a_node() {
    let mut fixture = Fixture::new();
    let mut old = fake_node(2, 1, "b");
    let mut new = fake_node(2, 2, "b");
    new.live = false;
    assert_eq!(
        liveness(&fixture.update(0, &[&old, &new]), 2),
        Some((Liveness::Alive, 1))
    );
    new.live = true;
    assert_eq!(
        liveness(&fixture.update(1, &[&old, &new]), 2),
        Some((Liveness::Alive, 2))
    );
    new.live = false;
    // Even if it is a replayed incarnation or the clock went back, the live one wins.
    assert_eq!(
        liveness(&fixture.update(2, &[&old, &new]), 2),
        Some((Liveness::Alive, 1))
    );
    old.live = false;
    let both_down = fixture.update(3, &[&old, &new]);
    assert_eq!(liveness(&both_down, 2), Some((Liveness::Down, 2)));
    assert_eq!(both_down.iter().count(), 1);
}

#[test]
fn after_a_restart_with_a_lower_generation_the_last_incarnation_is_shown() {
    for (first_leaves, expected) in [(true, Liveness::Down), (false, Liveness::Left)] {
        let mut fixture = Fixture::new();
        let (mut first, mut second) = (fake_node(2, 9, "b"), fake_node(2, 1, "b"));
        let end = |incarnation: &mut FakeNode, leaves: bool| {
            incarnation.live = false;
            if leaves {
                incarnation.state.set(LEFT_KEY, "1");
            }
        };
        fixture.update(0, &[&first]);
        end(&mut first, first_leaves);
        fixture.update(10, &[&first]);
        let restarted = fixture.update(20, &[&second, &first]);
        assert_eq!(liveness(&restarted, 2), Some((Liveness::Alive, 1)));
        end(&mut second, !first_leaves);
        for order in [[&first, &second], [&second, &first]] {
            assert_eq!(
                liveness(&fixture.update(30, &order), 2),
                Some((expected, 1))
            );
        }
    }
}

#[test]
fn the_same_name_with_another_id_is_another_peer() {
    let mut fixture = Fixture::new();
    let mut lost = fake_node(2, 1, "b");
    lost.live = false;
    let replacement = fake_node(3, 2, "b");
    let peers = fixture.update(UNCONFIRMED_INTERVALS, &[&lost, &replacement]);
    let peers = if peers.iter().count() == 2 {
        peers
    } else {
        fixture.update(20, &[&lost, &replacement])
    };
    assert_eq!(liveness(&peers, 2), Some((Liveness::Down, 1)));
    assert_eq!(liveness(&peers, 3), Some((Liveness::Alive, 2)));
}

#[test]
fn a_change_of_cell_is_not_a_restart() {
    let mut fixture = Fixture::new();
    let (mut before, mut after) = (fake_node(2, 7, "b"), fake_node(2, 9, "b"));
    for (incarnation, live) in [(&mut before, false), (&mut after, true)] {
        incarnation.state.set(RUN_KEY, "7");
        incarnation.live = live;
    }
    let peers = fixture.update(0, &[&before, &after]);
    assert_eq!(liveness(&peers, 2), Some((Liveness::Alive, 7)));
    let targets = fixture.membership.targets();
    assert!(targets.map(|it| it.id.generation).eq([7, 9]));
}

#[test]
fn a_peer_is_foreign_only_if_both_nodes_have_a_mesh_id() {
    let mut fixture = Fixture::new();
    let mut b = fake_node(2, 1, "b");
    let set_mesh_id = |b: &mut FakeNode, mesh| {
        let mut metadata = metadata(2, "b");
        metadata.identity.mesh_id = mesh;
        b.state.set(IDENTITY_KEY, &metadata.encode().unwrap()[0].1);
    };
    fixture.context.mesh_id = Some(MeshId(1));
    assert!(
        !fixture.update(0, &[&b]).peer(NodeId(2)).unwrap().foreign,
        "it may join"
    );
    set_mesh_id(&mut b, Some(MeshId(2)));
    let peers = fixture.update(1, &[&b]);
    assert!(peers.peer(NodeId(2)).unwrap().foreign);
    assert!(
        peers.alive_ids().is_empty(),
        "foreign peers are listed but not counted"
    );
    set_mesh_id(&mut b, Some(MeshId(1)));
    assert!(!fixture.update(2, &[&b]).peer(NodeId(2)).unwrap().foreign);
    fixture.context.mesh_id = None;
    set_mesh_id(&mut b, Some(MeshId(2)));
    assert!(
        !fixture.update(3, &[&b]).peer(NodeId(2)).unwrap().foreign,
        "we may join"
    );
}

#[test]
fn reports_carry_the_time_of_their_own_arrival() {
    let mut fixture = Fixture::new();
    let mut b = fake_node(2, 1, "b");
    b.state.set("health/default/api", "1 1 15 +10.0.0.1:80");
    b.state.set("health/default/web", "not a report");
    let first = fixture.update(0, &[&b]);
    let ages = |peers: &Peers, at: Instant| -> Vec<(String, Duration)> {
        let reports = &peers.reports()[&NodeId(2)].clusters;
        reports
            .iter()
            .map(|(cluster, report)| (cluster.to_string(), at - report.received))
            .collect()
    };
    assert_eq!(
        ages(&first, fixture.context.now),
        [("default/api".to_owned(), Duration::ZERO)]
    );
    // An update to another key does not refresh this report.
    b.state.set("health/default/web", "1 1 15");
    let second = fixture.update(4, &[&b]);
    assert_eq!(ages(&second, fixture.context.now)[0].1, INTERVAL * 4);
    assert_eq!(ages(&second, fixture.context.now).len(), 2);
    b.state.set("health/default/api", "1 2 15 +10.0.0.1:80");
    b.state.delete("health/default/web");
    let third = fixture.update(6, &[&b]);
    assert_eq!(
        ages(&third, fixture.context.now),
        [("default/api".to_owned(), Duration::ZERO)]
    );
    b.live = false;
    assert!(
        fixture.update(9, &[&b]).reports().is_empty(),
        "reports of dead peers are ignored"
    );
}

#[test]
fn metadata_with_another_nodes_id_is_ignored() {
    let mut fixture = Fixture::new();
    let mut b = fake_node(2, 1, "b");
    b.state
        .set(IDENTITY_KEY, &metadata(3, "c").encode().unwrap()[0].1);
    assert_eq!(fixture.update(0, &[&b]).iter().count(), 0);
}

#[test]
fn a_duplicate_id_is_reported_if_it_persists() {
    let mut fixture = Fixture::new();
    let duplicate = fake_node(1, 9, "a");
    assert_eq!(fixture.update(0, &[&duplicate]).duplicate_id, None);
    let peers = fixture.update(DUPLICATE_ID_INTERVALS, &[&duplicate]);
    assert_eq!(peers.duplicate_id, Some(duplicate.id.gossip_advertise_addr));
    assert_eq!(peers.iter().count(), 0, "not a peer of itself");
}

#[test]
fn nodes_that_chitchat_forgets_are_removed() {
    let mut fixture = Fixture::new();
    let b = fake_node(2, 1, "b");
    fixture.update(0, &[&b]);
    assert_eq!(fixture.update(1, &[]).iter().count(), 0);
    assert!(fixture.membership.incarnations.is_empty());
}

#[test]
fn shares_come_from_live_peers_and_leave_the_peer_list_unchanged() {
    let mut fixture = Fixture::new();
    let mut node = fake_node(2, 1, "b");
    let before = fixture.update(0, &[&node]);
    node.state.set(SHARES_KEY, "usage");
    assert!(fixture.update(1, &[&node]).is_same(&before));
    assert_eq!(fixture.membership.shares(), [Arc::from("usage")]);

    node.state.set(LEFT_KEY, "1");
    node.state.set(SHARES_KEY, "more usage");
    let after = fixture.update(2, &[&node]);
    assert_eq!(liveness(&after, 2), Some((Liveness::Left, 1)));
    assert!(fixture.membership.shares().is_empty());
}
