//! Which metrics are exported, and that the documentation lists every metric and access log field.

use testkit::eventually;

use crate::harness::{Backend, TestProxy, config, fresh_address};

const METRICS_PAGE: &str = include_str!("../../../../../docs/reference/metrics.md");
const ACCESS_LOG_PAGE: &str = include_str!("../../../../../docs/operate/access-logs.md");

#[tokio::test]
async fn the_page_has_every_metric() {
    // Some metrics are exported only if the config uses their feature.
    let udp = format!(
        "---\nkind: Listener\nname: names\nbind: '{}'\nprotocol: udp\nto: web\n",
        fresh_address()
    );
    let backend = Backend::with_body("hi").await;
    let proxy = TestProxy::start(&(config("", "outlier: {}", &[backend.address]) + &udp)).await;
    proxy.get("/").await;
    let metrics = proxy.metrics();
    let lines_starting = |start| metrics.lines().filter_map(move |it| it.strip_prefix(start));
    assert!(lines_starting("# TYPE ").count() > 0);
    for line in lines_starting("# TYPE ") {
        let (name, kind) = line.split_once(' ').unwrap();
        let total = if kind == "counter" { "_total" } else { "" };
        let row = format!("| `{name}{total}` | {kind} |");
        assert!(
            METRICS_PAGE.contains(&row),
            "docs/reference/metrics.md lacks {row}"
        );
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_cluster_has_only_gauges_until_its_first_use() {
    let series = |proxy: &TestProxy, cluster: &str| {
        let (metrics, label) = (proxy.metrics(), format!("cluster=\"{cluster}\""));
        let lines = metrics.lines().filter(|line| line.contains(&label));
        Vec::from_iter(lines.map(|line| line.split_once('{').unwrap().0.to_owned()))
    };
    let gauges = [
        "cluster_upstream_cx_active",
        "cluster_upstream_rq_active",
        "cluster_outlier_detection_ejections_active",
        "cluster_upstream_rq_pending_active",
        "cluster_membership_endpoints",
        "cluster_membership_healthy",
    ];
    let yaml = |source: &str| {
        config("", "outlier: {}", &[]).replace("endpoints: []", source)
            + "---\n{kind: Cluster, name: unused, service: other, outlier: {}}"
    };
    let mut proxy = TestProxy::start(&yaml("service: shop")).await;
    assert_eq!(series(&proxy, "default/web"), gauges);

    // A request that finds no endpoint is a use too.
    assert_eq!(proxy.get("/").await.status, 503);
    let used = series(&proxy, "default/web");
    for name in [
        "cluster_upstream_cx_none_healthy_total",
        "cluster_upstream_cx_total",
        "cluster_upstream_rq_xx_total",
        "cluster_upstream_rq_time_seconds_count",
        "cluster_outlier_detection_ejections_enforced_total",
    ] {
        assert!(used.iter().any(|it| it == name), "{name} is missing");
    }
    let changed = yaml(&format!("endpoints: ['{}']", fresh_address()));
    proxy.apply(&changed).await;
    assert_eq!(series(&proxy, "default/web"), used);
    assert_eq!(series(&proxy, "default/unused"), gauges);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_page_has_every_access_log_field() {
    let yaml = config("", "", &[fresh_address()]) + "---\nkind: Defaults\naccess_log: json\n";
    let proxy = TestProxy::start(&yaml).await;
    proxy.get("/").await;
    eventually("a line", || proxy.log.lines().len() == 1).await;
    for field in proxy.log.lines()[0].as_object().unwrap().keys() {
        assert!(ACCESS_LOG_PAGE.contains(&format!("`{field}`")), "{field}");
    }
}
