//! A CA that lags, stalls, loses responses and imposes limits.

use super::mock_ca::{MockCa, Reply};
use super::{HTTP, listeners, site, wait_served, wait_state};
use crate::harness::{Mesh, real_timeouts, until};

fn start(servers: usize) -> (Mesh, MockCa) {
    let mesh = Mesh::start(servers);
    let ca = MockCa::start(mesh.addresses(HTTP));
    (mesh, ca)
}

/// The listeners, with a further field of `acme`.
fn listeners_with(ca: &MockCa, field: &str) -> String {
    listeners(ca, "").replace("directory:", &format!("{field}, directory:"))
}

/// `count` hosts that sort before those with letters.
fn hosts(count: usize) -> String {
    Vec::from_iter((0..count).map(|n| format!("{n:02}.test"))).join(", ")
}

#[track_caller]
fn assert_fails_with(mesh: &Mesh, host: &str, expected: &str) {
    let error = wait_state(mesh, host, "failing")["last_error"].to_string();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn an_issued_certificate_survives_failed_requests_and_the_loss_of_the_store() {
    real_timeouts();
    let (mut mesh, ca) = start(3);
    ca.state().lagging = vec![
        "authorization",
        "challenge",
        "order",
        "finalize",
        "certificate",
    ];
    ca.state().lost_response = "finalize";
    ca.state().errors = [("certificate", Reply::error(403, "unauthorized", "not yet"))].into();
    mesh.apply(&(listeners(&ca, "") + &site("a.test")));
    assert_fails_with(&mesh, "a.test", "not yet");

    for node in &mut mesh.nodes {
        node.kill();
    }
    ca.state().errors.clear();
    for node in &mut mesh.nodes {
        node.start();
    }
    // Changed settings end the back-off.
    let changed = listeners_with(&ca, "email: ops@a.test");
    until("the store is back", || {
        mesh.try_apply(&changed, &[]).code == 0
    });
    wait_served(&mesh, "a.test", &ca.root());
    assert!(ca.state().lagging.is_empty());
    assert_eq!(ca.state().orders.len(), 1);
}

#[test]
fn an_account_survives_a_lost_registration_a_new_leader_and_refusals() {
    real_timeouts();
    let (mut mesh, ca) = start(3);
    let key_file = mesh.dir.path().join("eab.key");
    std::fs::write(&key_file, "c2VjcmV0\n").unwrap();
    let binding = format!("external_account: {{ key_id: k, key_file: {key_file:?} }}");
    let leader = mesh.leader();
    ca.state().nodes.remove(leader);
    ca.state().is_single_use = true;
    ca.state().lost_response = "new-account";
    mesh.try_apply(&(listeners_with(&ca, &binding) + &site("a.test")), &[])
        .ok();
    until("the account exists", || ca.state().accounts.len() == 1);
    mesh.nodes[leader].kill();
    ca.state().lost_response = "";
    wait_served(&mesh, "a.test", &ca.root());

    let renew = || mesh.skein(&["cert", "renew", "a.test"]);
    let registrations = ca.state().count("new-account");
    let refusal = Reply::error(403, "unauthorized", "not this name");
    ca.state().errors.insert("new-order", refusal.clone());
    assert!(renew().exits(1).stderr.contains("not this name"));
    assert_eq!(ca.state().count("new-account"), registrations);

    // Even an account that the CA denies is kept until there is another.
    ca.state().errors.insert("account", refusal);
    assert!(renew().exits(1).stderr.contains("the binding is used up"));
    ca.state().errors.clear();
    renew().ok();
}

#[test]
fn a_limit_on_the_account_pauses_all_hosts_and_one_on_a_host_does_not() {
    real_timeouts();
    let (mut mesh, ca) = start(1);
    ca.state().errors = [("new-account", Reply::limit("slow down"))].into();
    mesh.apply(&(listeners(&ca, "") + &site(&(hosts(10) + ", a.test, b.test"))));
    assert_fails_with(&mesh, "b.test", "paused: rate limited by the CA: slow down");
    mesh.nodes[0].kill();
    mesh.nodes[0].start();
    assert_fails_with(&mesh, "b.test", "paused");
    assert_eq!(ca.state().count("new-account"), 1);

    ca.state().errors = [("new-order", Reply::limit("too many for this account"))].into();
    mesh.skein(&["cert", "renew", "a.test"]).exits(1);
    assert_fails_with(&mesh, "b.test", "too many for this account");
    // The requested attempt ignores a pause that another has just started.
    assert!(ca.state().count("new-order") <= 2);

    ca.state().errors = [("new-order 0", Reply::limit("too many for this domain"))].into();
    mesh.skein(&["cert", "renew", "a.test"]).ok();
    wait_served(&mesh, "b.test", &ca.root());
}

#[test]
fn a_failed_challenge_that_stays_pending_is_reported_and_the_other_type_is_tried() {
    let (mesh, ca) = start(1);
    ca.state().stays_pending = true;
    ca.state().nodes = mesh.addresses(HTTP + 1);
    mesh.apply(&(listeners_with(&ca, "challenges: [http-01, tls-alpn-01]") + &site("a.test")));
    wait_served(&mesh, "a.test", &ca.root());
    let reason = format!(
        "the http-01 challenge failed: {}",
        mesh.nodes[0].address(HTTP + 1)
    );
    mesh.nodes[0].wait_logged(&reason);
    assert_eq!(ca.state().count("challenge"), 1);
}

#[test]
fn stuck_orders_hold_up_no_other_host_and_renew_replaces_them() {
    let (mesh, ca) = start(1);
    let stuck = &*hosts(8).leak();
    ca.state().stalls = stuck.split(", ").map(|host| (host, "pending")).collect();
    mesh.apply(&(listeners(&ca, "") + &site(&format!("{stuck}, a.test"))));
    wait_served(&mesh, "a.test", &ca.root());
    until("all are being validated", || {
        ca.state().count("challenge 0") == 8
    });
    wait_state(&mesh, "00.test", "pending");

    std::thread::scope(|scope| {
        scope.spawn(|| {
            until("there is a new order", || ca.state().orders.len() == 10);
            ca.state().stalls.remove("00.test");
        });
        mesh.skein(&["cert", "renew", "00.test"]).ok();
    });
    let orders = &ca.state().orders;
    assert_eq!(orders.iter().filter(|it| it.is_deactivated).count(), 1);
}
