//! Tests that a seed decides a whole run.

use crate::harness::{Mesh, NodeSettings, put};

/// Draws node ids and election timeouts, and restarts a server.
async fn fail_over(has_backend: bool) {
    let settings = NodeSettings {
        has_backend,
        ..NodeSettings::default()
    };
    let mut mesh = Mesh::form_with_settings(3, settings).await;
    let leader = mesh.leader().await;
    let client = mesh.client(leader);
    client.put(put("k", "1")).await.unwrap();
    mesh.machine(leader).cut_power();
    mesh.kill(leader);
    mesh.leader().await;
    mesh.start_in_place(leader).await;
    mesh.settle().await;
    mesh.client(leader).put(put("k", "2")).await.unwrap();
}

fn assert_repeats(has_backend: bool) {
    let trace = |seed| store_sim::trace(seed, Box::pin(fail_over(has_backend)));
    let [first, again, other] = [7, 7, 8].map(trace);
    assert_eq!(first, again);
    assert_ne!(first, other);
}

#[test]
fn two_runs_of_a_seed_send_the_same_bytes_at_the_same_times() {
    assert_repeats(false);
}

#[test]
fn the_threads_of_the_backend_do_not_change_a_run() {
    assert_repeats(true);
}
