//! Checks that the documentation lists every metric and access log field.

use crate::harness::{Backend, TestProxy, config, eventually, fresh_address};

const PAGE: &str = include_str!("../../../../docs/observability.md");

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
    let rows = lines_starting("# HELP ")
        .zip(lines_starting("# TYPE "))
        .map(|(help, kind)| {
            let (name, help) = help.split_once(' ').unwrap();
            let (_, kind) = kind.split_once(' ').unwrap();
            let total = if kind == "counter" { "_total" } else { "" };
            format!("| `{name}{total}` | {kind} | {help} |\n")
        });
    let table: String = rows.collect();
    let whole = format!("|---|---|---|\n{table}\n");
    assert!(PAGE.contains(&whole), "the table is to be:\n{table}");
}

#[tokio::test]
async fn the_page_has_every_access_log_field() {
    let yaml = config("", "", &[fresh_address()]) + "---\nkind: Defaults\naccess_log: json\n";
    let proxy = TestProxy::start(&yaml).await;
    proxy.get("/").await;
    eventually("a line", || proxy.log.lines().len() == 1).await;
    for field in proxy.log.lines()[0].as_object().unwrap().keys() {
        assert!(PAGE.contains(&format!("`{field}`")), "{field}");
    }
}
