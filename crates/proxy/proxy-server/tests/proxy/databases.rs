//! Clusters that fail closed, and that close the sessions of unhealthy endpoints.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_health::Health::{self, Healthy, Unhealthy, Unknown};
use mesh_health::{EndpointKey, HealthView, Verdict};
use proxy_server::health_check::HealthChecker;
use testkit::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::harness::{Backend, TIMEOUT, TestProxy, compiled, fresh_address};

const CLOSED: &str = "cluster_upstream_cx_closed_unhealthy_total";

fn config(probe: &str, endpoints: &[SocketAddr]) -> String {
    format!(
        "{{kind: Listener, name: edge, bind: \"EDGE\", protocol: tcp, to: web}}\n---\n\
         {{kind: Cluster, name: web, endpoints: {endpoints:?}, probe: {{{probe}}}}}\n---\n\
         {{kind: Defaults, name: default, access_log: json}}"
    )
}

/// Responds to each byte with `name`.
async fn database(name: u8) -> Backend {
    Backend::raw(move |mut stream, _| async move {
        while stream.read_u8().await.is_ok() && stream.write_u8(name).await.is_ok() {}
    })
    .await
}

async fn ask(stream: &mut TcpStream) -> Option<u8> {
    stream.write_u8(b'?').await.ok()?;
    timeout(TIMEOUT, stream.read_u8()).await.unwrap().ok()
}

/// Waits for a session, which must be with the database `name`.
async fn session(proxy: &TestProxy, name: u8) -> TcpStream {
    let opening = async {
        loop {
            if let Ok(mut stream) = TcpStream::connect(proxy.address("edge")).await
                && let Some(found) = ask(&mut stream).await
            {
                assert_eq!(found, name);
                return stream;
            }
        }
    };
    timeout(TIMEOUT, opening).await.unwrap()
}

async fn assert_refused(proxy: &TestProxy) {
    if let Ok(mut stream) = TcpStream::connect(proxy.address("edge")).await {
        assert_eq!(ask(&mut stream).await, None);
    }
}

async fn assert_reset(mut stream: TcpStream) {
    assert!(
        timeout(TIMEOUT, stream.read(&mut [0]))
            .await
            .unwrap()
            .is_err()
    );
}

fn set_health(proxy: &TestProxy, version: u64, endpoints: &[SocketAddr], health: &[Health]) {
    let mut view = HealthView {
        version,
        ..HealthView::default()
    };
    let pairs = endpoints.iter().copied().zip(health.iter().copied());
    view.clusters.insert("default/web".into(), pairs.collect());
    proxy.server.set_health(Arc::new(view));
}

#[tokio::test]
async fn sessions_reach_only_the_primary_and_end_with_its_role() {
    let (a, b) = (database(b'a').await, database(b'b').await);
    let both = [a.address, b.address];
    let text = config("tcp: true, fail_closed: true, close_sessions: true", &both);
    let mut proxy = TestProxy::start(&text).await;
    assert_refused(&proxy).await;
    assert_eq!(proxy.metric("cluster_membership_healthy", ""), 0.0);

    set_health(&proxy, 1, &both, &[Healthy, Unknown]);
    let mut old = session(&proxy, b'a').await;
    proxy
        .apply(&text.replace("probe:", "connect_timeout: 4s, probe:"))
        .await;
    assert_eq!(ask(&mut old).await, Some(b'a'));
    // A roll-out does not count the replica as a loss.
    let counts = &proxy.server.metrics().availability(&[])["default/web"];
    assert_eq!((counts.healthy, counts.endpoints), (1, 1));

    set_health(&proxy, 2, &both, &[Unhealthy, Unhealthy]);
    assert_reset(old).await;
    proxy.wait_for_metric(CLOSED, "", 1.0).await;
    eventually("the session is logged", || {
        proxy
            .log
            .lines()
            .iter()
            .any(|it| it["flags"] == "UH" && it["bytes_sent"] == 2)
    })
    .await;
    assert_refused(&proxy).await;
    set_health(&proxy, 3, &both, &[Unhealthy, Healthy]);
    session(&proxy, b'b').await;
}

#[tokio::test]
async fn a_session_opened_in_panic_mode_stays_open() {
    let a = database(b'a').await;
    let proxy = TestProxy::start(&config("tcp: true, close_sessions: true", &[a.address])).await;
    let old = session(&proxy, b'a').await;
    set_health(&proxy, 1, &[a.address], &[Unhealthy]);
    assert_reset(old).await;
    assert_eq!(ask(&mut session(&proxy, b'a').await).await, Some(b'a'));
}

#[tokio::test]
async fn a_tunnel_closes_too() {
    let a = database(b'a').await;
    let cluster = "probe: { tcp: true, close_sessions: true }";
    let text = crate::harness::config("upgrades: [connect]", cluster, &[a.address]);
    let proxy = TestProxy::start(&text).await;
    let mut client = proxy.connect().await;
    client
        .send("CONNECT db:1 HTTP/1.1\r\nhost: db:1\r\n\r\n")
        .await;
    assert!(client.head().await.unwrap().starts_with("HTTP/1.1 200"));
    set_health(&proxy, 1, &[a.address], &[Unhealthy]);
    assert!(client.is_closed().await);
    proxy.wait_for_metric(CLOSED, "", 1.0).await;
}

#[tokio::test]
async fn the_first_result_of_a_changed_check_decides() {
    let role = Backend::raw(|mut stream, _| async move {
        if stream.read_u8().await.is_ok() {
            let _ = stream.write_all(b"replica").await;
        }
    })
    .await;
    let address = SocketAddr::new(role.address.ip(), fresh_address().port());
    let mut checker = HealthChecker::new();
    for (expect, verdict) in [
        ("replica", Verdict::Healthy),
        ("primary", Verdict::Unhealthy),
    ] {
        let probe = format!(
            "steps: [{{send: x, expect: {expect}}}], port: {}, every: 1h, timeout: 1m, \
             fail_closed: true",
            role.address.port()
        );
        let config = compiled(&config(&probe, &[address]));
        let cluster = config.clusters.values().next().unwrap();
        let key = EndpointKey {
            cluster: cluster.key.clone(),
            address,
        };
        checker.assign([(key, cluster.probe.clone().unwrap())].into());
        let reports = checker.reports();
        eventually(expect, || {
            let reports = reports.borrow();
            reports
                .get(&cluster.key)
                .is_some_and(|it| it.verdicts[&address] == verdict)
        })
        .await;
    }
}
