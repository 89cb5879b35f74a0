//! Tests of how slow start, latency, connect back-off and zones affect the pick.

use std::collections::BTreeMap;

use mesh_health::{Health, HealthView};
use model::ConfigRevision;
use proxy_balance::{Availability, EndpointGroups};
use proxy_config::compiled::{Cluster, Endpoint, TargetNode};
use proxy_config::{ConfigSet, compile, parse_documents};
use rand::SeedableRng as _;

use super::*;
use crate::cluster::endpoint_set::{EndpointSet, eligible_since};
use crate::cluster::shared::ClusterShared;

fn cluster(fields: &str) -> Arc<Cluster> {
    let text = format!("{{kind: Cluster, name: web, {fields}}}");
    let set: ConfigSet = parse_documents("test", &text)
        .unwrap()
        .into_iter()
        .collect();
    let target = TargetNode {
        node: "n1".parse().unwrap(),
        labels: BTreeMap::new(),
        proxy_ip: [127, 0, 0, 1].into(),
    };
    let compiled = compile(&set, &target, None, ConfigRevision(1));
    let mut clusters = compiled.config.clusters.values();
    clusters.next().unwrap().clone()
}

fn publish(shared: &ClusterShared, cluster: &Arc<Cluster>, view: &HealthView, zone: Option<&str>) {
    publish_discovered(shared, cluster, cluster, view, zone);
}

/// Publishes an endpoint set for a configured cluster and its version with discovered endpoints.
fn publish_discovered(
    shared: &ClusterShared,
    configured: &Arc<Cluster>,
    cluster: &Arc<Cluster>,
    view: &HealthView,
    zone: Option<&str>,
) {
    let availability = Availability::new(cluster, view, |_| false);
    let groups = EndpointGroups::new(cluster, &availability, zone);
    let before = shared.endpoint_set.newest();
    let now = std::time::Instant::now();
    shared.endpoint_set.publish(Arc::new(EndpointSet {
        is_sample: false,
        configured: configured.clone(),
        cluster: cluster.clone(),
        eligible_since: eligible_since(cluster, &groups, before.as_deref(), now),
        groups,
        outlier_counters: Arc::default(),
    }));
}

/// Makes all eligible endpoints look as if they had been eligible for a minute.
fn age(shared: &ClusterShared) {
    let endpoint_set = shared.endpoint_set.newest().unwrap();
    let long_ago = std::time::Instant::now().checked_sub(Duration::from_secs(60));
    let since = endpoint_set.eligible_since.iter();
    shared.endpoint_set.publish(Arc::new(EndpointSet {
        is_sample: false,
        configured: endpoint_set.configured.clone(),
        cluster: endpoint_set.cluster.clone(),
        groups: endpoint_set.groups.clone(),
        outlier_counters: Arc::default(),
        eligible_since: since.map(|since| since.and(long_ago)).collect(),
    }));
}

fn upstream(cluster: &Arc<Cluster>, zone: Option<&str>) -> Upstream {
    let shared = Arc::new(ClusterShared::new(1));
    publish(&shared, cluster, &HealthView::default(), zone);
    Upstream::new(shared, 0, None).unwrap()
}

fn set_health(upstream: &Upstream, view: &HealthView) {
    publish(&upstream.shared, &upstream.cluster, view, None);
    assert!(upstream.refresh().is_none(), "the endpoints are unchanged");
}

fn unhealthy(cluster: &Cluster, index: usize) -> HealthView {
    let verdict = (cluster.endpoints[index].address, Health::Unhealthy);
    HealthView {
        version: 1,
        clusters: [(cluster.key.clone(), [verdict].into())].into(),
    }
}

/// How many of 1,000 requests each endpoint gets.
fn counts(upstream: &Upstream) -> Vec<usize> {
    let mut rng = SmallRng::seed_from_u64(1);
    let mut counts = vec![0; upstream.endpoints.len()];
    for _ in 0..1000 {
        let pick = upstream.pick(&mut rng, EndpointGroups::ALL, PickContext::default());
        counts[pick.unwrap()] += 1;
    }
    counts
}

const TWO: &str = "endpoints: ['10.0.0.1:1', '10.0.0.2:1'], panic_threshold: 0";

#[test]
fn a_recovered_endpoint_starts_slowly() {
    let slow = "balance: round_robin, slow_start: {window: 30s}";
    let cluster = cluster(&format!("{TWO}, {slow}"));
    let upstream = upstream(&cluster, None);
    // Initially all endpoints are equally new, so they share the load evenly.
    assert_eq!(counts(&upstream), [500, 500]);
    age(&upstream.shared);
    assert!(upstream.refresh().is_none(), "the endpoints are unchanged");
    assert_eq!(counts(&upstream), [500, 500]);
    set_health(&upstream, &unhealthy(&cluster, 1));
    assert_eq!(counts(&upstream), [1000, 0]);
    set_health(&upstream, &HealthView::default());
    let counts = counts(&upstream);
    // A tenth of the weight, or a little more if this thread was delayed.
    assert!((80..=250).contains(&counts[1]), "{counts:?}");
}

#[test]
fn an_endpoint_keeps_its_age_across_a_config_change() {
    let slow = "balance: round_robin, slow_start: {window: 30s}";
    let single = cluster(&format!("endpoints: ['10.0.0.1:1'], {slow}"));
    let before = upstream(&single, None);
    age(&before.shared);
    before.record_response(0, 200, Instant::now());
    let two = cluster(&format!("{TWO}, {slow}"));
    publish(&before.shared, &two, &HealthView::default(), None);
    // The upstream ignores the new endpoint set until it receives the matching config.
    assert!(before.refresh().is_none());
    assert_eq!(counts(&before), [1000]);
    let after = Upstream::new(before.shared.clone(), 0, Some(&before)).unwrap();
    let counts = counts(&after);
    assert!((80..=250).contains(&counts[1]), "{counts:?}");
}

#[test]
fn an_endpoint_keeps_its_age_when_others_are_discovered() {
    let slow = "balance: round_robin, slow_start: {window: 30s}";
    let single = cluster(&format!("endpoints: ['10.0.0.1:1'], service: web, {slow}"));
    let before = upstream(&single, None);
    age(&before.shared);
    let another = Endpoint {
        address: "10.0.0.2:1".parse().unwrap(),
        ..single.endpoints[0].clone()
    };
    let found = [another].into();
    let with = single.with_discovered(|_| Some(&found));
    publish_discovered(&before.shared, &single, &with, &HealthView::default(), None);
    let after = before.refresh().expect("an endpoint was added");
    assert!(after.refresh().is_none(), "there is no further change");
    let counts = counts(&after);
    assert!((80..=250).contains(&counts[1]), "{counts:?}");
}

#[test]
fn peak_ewma_avoids_slow_and_failing_endpoints() {
    let cluster = cluster(&format!("{TWO}, balance: peak_ewma"));
    let upstream = upstream(&cluster, None);
    let now = Instant::now();
    upstream.record_response(1, 200, now);
    upstream.record_response(0, 200, now.checked_sub(Duration::from_millis(500)).unwrap());
    assert_eq!(counts(&upstream), [0, 1000]);
    upstream.record_failure(1, AttemptOutcome::Broken, || Duration::from_secs(9));
    assert_eq!(counts(&upstream), [1000, 0]);
    // An endpoint that responds quickly, but with errors.
    upstream.record_response(1, 200, now);
    (0..20).for_each(|_| upstream.record_response(0, 503, now));
    assert_eq!(counts(&upstream), [0, 1000]);
}

#[tokio::test(start_paused = true)]
async fn peak_ewma_rarely_tests_an_endpoint_that_keeps_dropping_requests() {
    let cluster = cluster(&format!("{TWO}, balance: peak_ewma"));
    let upstream = upstream(&cluster, None);
    let second = Duration::from_secs(1);
    upstream.record_response(0, 200, Instant::now());
    upstream.record_response(1, 200, Instant::now());
    let _busy = upstream.endpoints[0].enter();
    for _ in 0..2 {
        upstream.record_connect_failure(1);
        tokio::time::advance(2 * second).await;
        assert_eq!(counts(&upstream), [0, 1000]);
    }
    upstream.record_failure(1, AttemptOutcome::Broken, Duration::default);
    tokio::time::advance(2 * second).await;
    assert_eq!(counts(&upstream), [1000, 0]);
    tokio::time::advance(8 * second).await;
    assert_eq!(counts(&upstream), [0, 1000]);

    // On a quiet site, time alone does not end the suspension.
    upstream.record_failure(1, AttemptOutcome::LocalFailure, Duration::default);
    tokio::time::advance(3600 * second).await;
    assert_eq!(counts(&upstream), [64, 936]);
}

#[tokio::test(start_paused = true)]
async fn peak_ewma_uses_an_endpoint_as_soon_as_its_outage_ends() {
    let cluster = cluster(&format!("{TWO}, balance: peak_ewma"));
    let upstream = upstream(&cluster, None);
    let second = Duration::from_secs(1);
    let fail = |took| upstream.record_failure(1, AttemptOutcome::LocalFailure, || took);
    upstream.record_response(0, 200, Instant::now());
    upstream.record_response(1, 200, Instant::now());
    let (_busy, target) = (upstream.endpoints[0].enter(), &upstream.endpoints[1]);

    // The machine has rebooted, and resets a connection from before.
    target.note_stall();
    tokio::time::advance(second).await;
    fail(9 * second);
    assert_eq!(counts(&upstream), [0, 1000]);

    // It refuses connections until its application has started.
    (0..20).for_each(|_| upstream.record_connect_failure(1));
    assert_eq!(counts(&upstream), [1000, 0]);
    tokio::time::advance(second).await;
    assert_eq!(counts(&upstream), [0, 1000]);

    // Its application pauses and turns unhealthy. One late response precedes its return.
    let sent = Instant::now();
    set_health(&upstream, &unhealthy(&cluster, 1));
    tokio::time::advance(40 * second).await;
    upstream.record_response(1, 200, sent);
    set_health(&upstream, &HealthView::default());
    upstream.record_response(1, 200, sent);
    assert_eq!(counts(&upstream), [0, 1000]);
}

#[test]
fn skips_an_endpoint_in_connect_backoff_if_there_are_others() {
    for balance in ["least_request", "round_robin", "ring_hash", "peak_ewma"] {
        let cluster = cluster(&format!("{TWO}, balance: {balance}"));
        let upstream = upstream(&cluster, None);
        let [single, two] = &*upstream.endpoints else {
            panic!("expected two endpoints");
        };
        // The working endpoint is busy, and the unreachable one is idle.
        let _busy = (single.enter(), single.enter());
        two.backoff.record(false);
        assert_eq!(counts(&upstream), [1000, 0], "{balance}");
        single.backoff.record(false);
        assert_eq!(counts(&upstream).iter().sum::<usize>(), 1000, "{balance}");
        two.backoff.record(true);
        assert_eq!(counts(&upstream), [0, 1000], "{balance}");
    }
}

#[test]
fn prefers_the_zone_of_the_node() {
    let cluster = cluster(
        "endpoints: [{address: '10.0.0.1:1', zone: a}, {address: '10.0.0.2:1', zone: b}], \
         prefer_zone: true",
    );
    assert_eq!(counts(&upstream(&cluster, Some("b"))), [0, 1000]);
    assert_eq!(counts(&upstream(&cluster, Some("a"))), [1000, 0]);
}

#[tokio::test]
async fn stricter_connection_settings_replace_the_pool() {
    for (fields, is_kept) in [
        ("limits: {connections: 1}", false),
        ("connect_timeout: 1s", false),
        ("connections: {max_requests_per_connection: 1}", false),
        ("connect_timeout: 9s, balance: round_robin", true),
    ] {
        let shared = Arc::new(ClusterShared::new(1));
        let build = |fields: &str, previous: Option<&Upstream>| {
            let cluster = cluster(&format!("endpoints: ['127.0.0.1:1'], {fields}"));
            publish(&shared, &cluster, &HealthView::default(), None);
            Upstream::new(shared.clone(), 0, previous).unwrap()
        };
        let old = build("", None);
        build(fields, Some(&old)).take_over_from(&old);
        let retired = old.endpoints[0].retired_since();
        assert_eq!(retired.is_none(), is_kept, "{fields}");
    }
}

#[tokio::test]
async fn reaches_a_standby_behind_many_refusing_endpoints() {
    let refusing = Vec::from_iter((1..=200).map(|port| format!("'10.0.0.1:{port}'"))).join(", ");
    let standby = "{address: '10.0.0.2:1', priority: 1}";
    let cluster = cluster(&format!("endpoints: [{refusing}, {standby}]"));
    let upstream = upstream(&cluster, None);
    let mut rng = SmallRng::seed_from_u64(1);
    // The back-offs expire if this thread stalls.
    testkit::eventually("the standby is picked", || {
        for endpoint in &upstream.endpoints[..200] {
            endpoint.backoff.record(false);
        }
        upstream.pick(&mut rng, EndpointGroups::ALL, PickContext::default()) == Some(200)
    })
    .await;
}
