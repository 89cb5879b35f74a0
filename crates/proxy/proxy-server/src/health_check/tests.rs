//! Tests of the health checker against real sockets.

use std::net::SocketAddr;

use proxy_config::compiled::{HealthCheckKind, UpstreamHttp};
use tokio::net::TcpListener;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(20);

fn tcp(unhealthy_after: u32) -> HealthCheck {
    HealthCheck {
        http: UpstreamHttp::H1,
        tls: None,
        socket: None,
        hostname: None,
        proxy_protocol: None,
        is_shared: true,
        kind: HealthCheckKind::Tcp,
        every: Duration::from_millis(20),
        timeout: Duration::from_secs(5),
        unhealthy_after,
        healthy_after: 2,
        healthy_statuses: Box::default(),
        hold_new_endpoints: false,
        port: None,
        fail_closed: false,
        close_sessions: false,
    }
}

fn key(cluster: &str, address: SocketAddr) -> EndpointKey {
    EndpointKey {
        cluster: cluster.into(),
        address,
    }
}

async fn listen(address: &str) -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind(address).await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

async fn until(
    reports: &mut watch::Receiver<Arc<Reports>>,
    description: &str,
    holds: impl Fn(&Reports) -> bool,
) -> Arc<Reports> {
    match tokio::time::timeout(TIMEOUT, reports.wait_for(|reports| holds(reports))).await {
        Ok(found) => Arc::clone(&found.unwrap()),
        Err(_) => panic!("{description}: did not happen"),
    }
}

fn verdict(reports: &Reports, cluster: &str, address: SocketAddr) -> Option<Verdict> {
    reports
        .get(cluster)
        .and_then(|report| report.verdicts.get(&address).copied())
}

#[tokio::test]
async fn detects_that_an_endpoint_fails_and_recovers() {
    let (listener, address) = listen("127.0.0.1:0").await;
    let mut checker = HealthChecker::new();
    let mut reports = checker.reports();
    checker.assign(BTreeMap::from([(key("default/a", address), tcp(3))]));
    let is = |expected| move |reports: &Reports| verdict(reports, "default/a", address) == expected;
    until(&mut reports, "healthy", is(Some(Verdict::Healthy))).await;
    drop(listener);
    until(&mut reports, "unhealthy", is(Some(Verdict::Unhealthy))).await;
    assert_eq!(checker.shared.transitions.get(), 2);
    let failures = Outcome {
        outcome: OutcomeLabel::Failure,
    };
    assert!(checker.shared.probes.get_or_create(&failures).get() >= 3);
    let (_listener, _) = listen(&address.to_string()).await;
    until(&mut reports, "healthy again", is(Some(Verdict::Healthy))).await;
}

#[tokio::test]
async fn drops_only_the_verdicts_outside_the_assignment() {
    let (_a, a) = listen("127.0.0.1:0").await;
    let (_b, b) = listen("127.0.0.1:0").await;
    let mut checker = HealthChecker::new();
    let mut reports = checker.reports();
    let both = [(key("default/a", a), tcp(1)), (key("default/b", b), tcp(1))];
    checker.assign(BTreeMap::from(both.clone()));
    until(&mut reports, "both", |reports| reports.len() == 2).await;
    checker.assign(BTreeMap::from([both[0].clone()]));
    let rest = checker.reports().borrow().clone();
    assert_eq!(
        rest.keys().map(|cluster| &**cluster).collect::<Vec<_>>(),
        ["default/a"]
    );
    checker.assign(BTreeMap::new());
    assert!(checker.reports().borrow().is_empty());
    assert!(checker.running.is_empty());
}

#[tokio::test(start_paused = true)]
async fn restarts_a_check_that_panics() {
    testkit::clock::start_ticking();
    let (_listener, address) = listen("127.0.0.1:0").await;
    let mut checker = HealthChecker::new();
    // Computing the next check's time overflows, so the task panics.
    let endless = HealthCheck {
        every: Duration::MAX,
        ..tcp(1)
    };
    checker.assign(BTreeMap::from([(key("default/a", address), endless)]));
    let success = Outcome {
        outcome: OutcomeLabel::Success,
    };
    let again = async {
        while checker.shared.probes.get_or_create(&success).get() < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, again)
        .await
        .expect("a second check after the panic");
}

#[tokio::test]
async fn a_changed_check_starts_from_the_previous_verdict() {
    let (listener, address) = listen("127.0.0.1:0").await;
    let mut checker = HealthChecker::new();
    let mut reports = checker.reports();
    checker.assign(BTreeMap::from([(key("default/a", address), tcp(1))]));
    drop(listener);
    let is = |expected| {
        move |reports: &Reports| verdict(reports, "default/a", address) == Some(expected)
    };
    until(&mut reports, "unhealthy", is(Verdict::Unhealthy)).await;
    let (_listener, _) = listen(&address.to_string()).await;
    // An endpoint without a verdict would need one success. This one needs `u32::MAX`.
    let strict = HealthCheck {
        healthy_after: u32::MAX,
        ..tcp(1)
    };
    let before = checker.shared.transitions.get();
    checker.assign(BTreeMap::from([(
        key("default/a", address),
        strict.clone(),
    )]));
    let success = Outcome {
        outcome: OutcomeLabel::Success,
    };
    let successes = || checker.shared.probes.get_or_create(&success).get();
    let base = successes();
    let deadline = Instant::now() + TIMEOUT;
    while successes() < base + 3 {
        assert!(Instant::now() < deadline, "no probe succeeded");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(is(Verdict::Unhealthy)(&checker.reports().borrow()));
    // Repeating the assignment does not restart the task.
    let task = checker.running[&key("default/a", address)].task.id();
    checker.assign(BTreeMap::from([(key("default/a", address), strict)]));
    assert_eq!(checker.running[&key("default/a", address)].task.id(), task);
    assert!(checker.shared.transitions.get() <= before + 1);
}

#[tokio::test]
async fn checks_that_confirm_a_verdict_do_not_change_the_reports() {
    let (_listener, address) = listen("127.0.0.1:0").await;
    let mut checker = HealthChecker::new();
    let mut reports = checker.reports();
    checker.assign(BTreeMap::from([(key("default/a", address), tcp(1))]));
    until(&mut reports, "the verdict", |reports| reports.len() == 1).await;
    let success = Outcome {
        outcome: OutcomeLabel::Success,
    };
    let deadline = Instant::now() + TIMEOUT;
    while checker.shared.probes.get_or_create(&success).get() < 10 {
        assert!(Instant::now() < deadline, "the probes stopped");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(!reports.has_changed().unwrap());
}

#[tokio::test]
async fn reassigning_one_cluster_leaves_the_others_running() {
    let (_a, first) = listen("127.0.0.1:0").await;
    let (_b, second) = listen("127.0.0.1:0").await;
    let mut checker = HealthChecker::new();
    let mut reports = checker.reports();
    let [a, b, c] = ["default/a", "default/b", "default/c"];
    let share = [key(a, first), key(b, first), key(c, first)];
    checker.assign(share.into_iter().map(|key| (key, tcp(1))).collect());
    let all = |reports: &Reports| reports.len() == 3;
    until(&mut reports, "all are probed", all).await;
    let task = |checker: &HealthChecker, cluster| checker.running[&key(cluster, first)].task.id();
    let before = [task(&checker, a), task(&checker, c)];
    checker.assign_cluster(&b.into(), [(key(b, second), tcp(1))].into());
    assert_eq!(
        verdict(&reports.borrow(), b, first),
        None,
        "an immediate check"
    );
    let moved = |reports: &Reports| verdict(reports, b, second).is_some();
    until(&mut reports, "the other one is probed", moved).await;
    assert_eq!([task(&checker, a), task(&checker, c)], before);
    assert_eq!(checker.running.len(), 3);
    checker.assign_cluster(&b.into(), BTreeMap::new());
    assert!(!reports.borrow().contains_key(b));
    assert_eq!(reports.borrow().len(), 2);
    // Repeating the assignment changes nothing.
    checker.assign_cluster(&a.into(), [(key(a, first), tcp(1))].into());
    assert_eq!([task(&checker, a), task(&checker, c)], before);
}

#[tokio::test]
async fn a_node_that_cannot_load_its_tls_files_has_no_verdict() {
    let (_listener, address) = listen("127.0.0.1:0").await;
    let mut checker = HealthChecker::new();
    let mut reports = checker.reports();
    checker.assign(BTreeMap::from([(key("default/a", address), tcp(1))]));
    until(&mut reports, "the verdict", |reports| reports.len() == 1).await;
    let directory = tempfile::tempdir().unwrap();
    let missing = directory.path().join("typo.pem");
    let text = format!(
        "{{kind: Cluster, name: a, endpoints: ['{address}'], tls: {{trusted_ca: '{}'}}, \
         probe: {{tcp: true, every: 50ms, unhealthy_after: 1}}}}",
        missing.display()
    );
    let config = crate::cluster::manager::tests::config(&text);
    let probe = config.clusters.values().find_map(|it| it.probe.clone());
    checker.assign(BTreeMap::from([(
        key("default/a", address),
        probe.unwrap(),
    )]));
    until(&mut reports, "the withdrawal", Reports::is_empty).await;
    assert_eq!(checker.shared.transitions.get(), 1);
}

#[tokio::test]
async fn a_unix_socket_is_logged_by_its_path() {
    let mut task = CheckTask {
        last: None,
        endpoint: key("default/a", ([127, 0, 0, 1], 1).into()),
        probe: tcp(1),
        dialer: Dialer::default(),
        cancelled: Arc::default(),
        shared: Arc::clone(&HealthChecker::new().shared),
    };
    assert_eq!(task.label(), "127.0.0.1:1");
    task.probe.socket = Some("/run/a.sock".into());
    assert_eq!(task.label(), "unix:/run/a.sock");
}
