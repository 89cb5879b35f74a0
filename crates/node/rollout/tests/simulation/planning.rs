//! Which nodes each stage gets.

use rollout::{Change, NodeSet, Policy, Selector, StageRule, StageSize, State};

use crate::mesh::{Mesh, changing};
use crate::workload::{Behavior, Route, beside_main, cluster, healthy};

fn mesh(zones: &str) -> Mesh {
    Mesh::new(zones, healthy(20.0), 1)
}

fn plan(mut mesh: Mesh) -> String {
    mesh.run_to_stage(0);
    let stages = mesh.rollout().stages.iter().map(|stage| {
        let nodes = Vec::from_iter(stage.nodes.iter().map(|name| name.as_str()));
        format!("{}: {}", stage.name, nodes.join(" "))
    });
    Vec::from_iter(stages).join("; ")
}

fn named(name: &str) -> Selector {
    Selector::Names([name.parse().unwrap()].into())
}

fn plan_with(zones: &str, sizes: Vec<StageSize>) -> String {
    let rule = |size| StageRule {
        size,
        bake_ms: None,
    };
    let policy = Policy {
        stages: sizes.into_iter().map(rule).collect(),
        ..Policy::default()
    };
    plan(mesh(zones).start_with(Change::default(), policy))
}

#[test]
fn the_default_is_a_follower_then_its_zone_then_all() {
    assert_eq!(
        plan(mesh("abab").start()),
        "one node: n2; zone b: n4; all nodes: n1 n3"
    );
    assert_eq!(plan(mesh("abc").start()), "one node: n2; all nodes: n1 n3");
    assert_eq!(plan(mesh("aaa").start()), "one node: n2; all nodes: n1 n3");
    assert_eq!(plan(mesh("a").start()), "all nodes: n1");
}

#[test]
fn the_first_node_is_affected_busy_healthy_and_not_pinned() {
    let mut change = changing([cluster("idle")]);
    change.affected.as_mut().unwrap()[0].nodes = vec![NodeSet {
        all: vec![named("n1")],
        except: None,
    }];
    assert!(plan(mesh("abc").start_with(change, Policy::default())).starts_with("one node: n1;"));

    let mut mesh = mesh("abcde");
    mesh.machines[3].errors = 1.0;
    mesh.machines[1].load = 0.05;
    mesh.machines[2].node.is_excused = true;
    assert_eq!(plan(mesh.start()), "one node: n5; all nodes: n1 n2 n4");
}

#[test]
fn nodes_that_do_not_respond_are_not_given_an_unjudged_change() {
    let mut mesh = mesh("aaa").start();
    mesh.machines[1].is_down = true;
    mesh.machines[2].is_down = true;
    mesh.run_to_stage(0);
    assert_eq!(mesh.audience(), ["n1"]);
    mesh.expect(State::Completed, "");
}

#[test]
fn without_a_usable_node_the_roll_out_pauses() {
    let mut mesh = mesh("a").start();
    mesh.machines[0].node.is_excused = true;
    mesh.expect(State::Paused, "no node can take the change");
    assert!(mesh.audience().is_empty());
}

#[test]
fn sizes_include_the_earlier_stages() {
    let sizes = vec![
        StageSize::Nodes(named("n6")),
        StageSize::Count(2),
        StageSize::Share(510_000),
    ];
    assert_eq!(
        plan_with("abcdef", sizes),
        "selected nodes: n6; 2 nodes: n2; 4 nodes: n3 n4; all nodes: n1 n5"
    );
}

#[test]
fn a_first_stage_that_selects_nothing_gets_one_node() {
    let sizes = vec![StageSize::Nodes(named("gone"))];
    assert_eq!(plan_with("abc", sizes), "one node: n2; all nodes: n1 n3");
}

#[test]
fn the_first_node_has_traffic_on_what_changed() {
    let routes = beside_main(Route::steady("api", 0.5, Behavior::default()).on(&[0, 2]));
    let mesh =
        Mesh::new("abc", routes, 1).start_with(changing([cluster("api")]), Policy::default());
    assert_eq!(plan(mesh), "one node: n3; all nodes: n1 n2");
}

#[test]
fn each_affected_resource_meets_one_node_first() {
    let on = |name, nodes| Route::steady(name, 5.0, Behavior::default()).on(nodes);
    let mut change = changing(["a", "b", "idle"].map(cluster));
    change.affected.as_mut().unwrap()[2].nodes = vec![NodeSet {
        all: vec![named("n6")],
        except: None,
    }];
    let mesh = || {
        Mesh::new("aaaaaa", vec![on("a", &[0, 1]), on("b", &[2, 3])], 1)
            .start_with(change.clone(), Policy::default())
    };
    assert_eq!(
        plan(mesh()),
        "one node: n2; one more node: n3; one more node: n6; all nodes: n1 n4 n5"
    );

    let mut mesh = mesh();
    mesh.routes[1].new = Behavior::failing(1.0);
    mesh.expect(State::Reverted, "route `b`");
    assert_eq!(mesh.audience(), ["n2", "n3"]);
}

#[test]
fn a_stage_that_stays_idle_is_followed_by_a_node_that_has_the_traffic() {
    for seed in crate::seeds() {
        let upload = Route::breaking("upload", 0.1, Behavior::rejecting(1.0)).every(10);
        let mut mesh = Mesh::new("aaaa", beside_main(upload), seed)
            .start_with(changing([cluster("upload")]), Policy::default());
        mesh.run_to_stage(0);
        assert_eq!(mesh.audience(), ["n2"]);
        // The uploads that the baseline predicts for n2 go elsewhere.
        mesh.routes[1].nodes = vec![2];
        mesh.expect(State::Reverted, "route `upload`");
        assert_eq!(mesh.audience(), ["n2", "n3"], "seed {seed}");
    }
}
