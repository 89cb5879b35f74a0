//! What the log and `skein status` show when nodes fail.

use rustix::process::Signal;

use crate::harness::{Mesh, Node, real_timeouts, run_alone, until};

#[test]
fn failures_are_logged_with_names_and_counted_in_the_status() {
    real_timeouts();
    // An election of its own would change the names in the log.
    run_alone();
    let mut mesh = Mesh::start(3);
    let tolerance = |node: &Node| node.status().map(|it| it["failure_tolerance"].clone());
    let first = mesh.leader();
    let (second, third) = ((first + 1) % 3, (first + 2) % 3);
    let name = mesh.nodes[first].name.clone();
    let (leader, peer) = (format!("leader={name}"), format!("peer={name}"));
    let observer = &mesh.nodes[second];
    until("one failure is tolerated", || {
        tolerance(observer) == Some(1.into())
    });
    until("the election is logged", || {
        observer.has_logged(&["leader elected", &leader])
    });

    // With only the leader stopped, the other follower could be elected before this one notices.
    mesh.nodes[third].signal(Signal::STOP);
    mesh.nodes[first].signal(Signal::STOP);
    until("the peer is down", || {
        observer.has_logged(&["peer is down", &peer])
    });
    until("the quorum is lost", || {
        observer.has_logged(&["quorum lost", &leader])
    });
    mesh.nodes[third].signal(Signal::CONT);
    until("the quorum returns", || {
        observer.has_logged(&["quorum regained"])
    });
    until("no failure is tolerated", || {
        tolerance(observer) == Some(0.into())
    });
    let status = observer.skein(&["status"]).ok().stdout;
    assert!(status.contains("cannot tolerate"), "{status}");

    mesh.nodes[first].kill();
    let survivor = &mesh.nodes[third];
    until("it is removed", || {
        survivor.skein(&["member", "remove", &name]).code == 0
    });
    until("it is not listed", || {
        let nodes = survivor
            .status()
            .map(|it| it["nodes"].as_array().unwrap().len());
        nodes == Some(2)
    });
}
