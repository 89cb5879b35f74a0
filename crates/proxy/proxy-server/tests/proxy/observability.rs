//! Which metrics are exported, and that the documentation lists every access log field.

use testkit::eventually;

use crate::harness::{TestProxy, config, fresh_address};

const ACCESS_LOG_PAGE: &str = include_str!("../../../../../docs/operate/access-logs.md");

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
