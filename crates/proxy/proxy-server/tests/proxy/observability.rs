//! Checks that the documentation lists every metric and access log field.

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
    for (help, kind) in lines_starting("# HELP ").zip(lines_starting("# TYPE ")) {
        let (name, help) = help.split_once(' ').unwrap();
        let (_, kind) = kind.split_once(' ').unwrap();
        let total = if kind == "counter" { "_total" } else { "" };
        let row = match help.strip_prefix("Alias of ") {
            Some(replacement) => format!("| `{name}` | `{}` |", replacement.trim_end_matches('.')),
            None => format!("| `{name}{total}` | {kind} |"),
        };
        assert!(
            METRICS_PAGE.contains(&row),
            "docs/reference/metrics.md lacks {row}"
        );
    }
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
