//! The order of filters, `skip_filters`, and what happens to filters when the config changes.

use crate::support::{Gateway, Protocol, with_filters, with_host};

/// A filter that denies the requests that have the header `x-NAME`.
fn denier(name: &str) -> String {
    let rule = format!("{{ headers: [{{ name: x-{name}, present: true }}] }}");
    format!("{{ name: {name}, authorize: {{ deny: [{rule}] }} }}")
}

async fn three_levels() -> Gateway {
    let (listener, host, route) = (denier("listener"), denier("host"), denier("route"));
    let yaml = with_host(&format!(
        "filters: [{host}]\nroutes:\n\
         - {{ match: {{ path: /by-name }}, skip_filters: [listener], to: api }}\n\
         - {{ match: {{ path: /by-type }}, skip_filters: [authorize], filters: [{route}], to: api }}\n\
         - {{ match: {{ path: /direct }}, respond: {{ status: 200 }} }}\n\
         - {{ filters: [{route}], to: api }}"
    ));
    let with_listener_filter = format!("protocol: http\nfilters: [{listener}]");
    Gateway::start(&yaml.replace("protocol: http", &with_listener_filter)).await
}

#[tokio::test]
async fn the_listener_runs_first_then_the_virtual_host_then_the_route() {
    let gateway = three_levels().await;
    let headers = [("x-listener", "1"), ("x-host", "1"), ("x-route", "1")];
    for first in 0..3 {
        let reply = gateway.get(Protocol::Http1, "/", &headers[first..]).await;
        assert_eq!(
            reply.header("proxy-status"),
            "skein; error=http_request_denied"
        );
        let denied = ["listener", "host", "route"].map(|name| gateway.results(name, "denied"));
        assert_eq!(denied, [0, 1, 2].map(|level| u64::from(level <= first)));
    }
}

#[tokio::test]
async fn a_route_skips_inherited_filters_by_name_or_type() {
    let gateway = three_levels().await;
    for (path, header, status) in [
        ("/by-name", "x-listener", 200),
        ("/by-name", "x-host", 403),
        ("/by-type", "x-listener", 200),
        ("/by-type", "x-host", 200),
        ("/by-type", "x-route", 403),
        ("/direct", "x-host", 403),
    ] {
        let reply = gateway.get(Protocol::Http1, path, &[(header, "1")]).await;
        assert_eq!(reply.status, status, "{path} {header}");
    }
}

#[tokio::test]
async fn a_filter_keeps_its_state_until_its_settings_change() {
    let yaml = with_filters(&format!("[{}]", denier("a")));
    let mut gateway = Gateway::start(&yaml).await;
    gateway.get(Protocol::Http1, "/", &[]).await.assert_ok();

    gateway
        .apply(&yaml.replace("to: api", "to: api, timeout: 9s"))
        .await;
    gateway.get(Protocol::Http1, "/", &[]).await.assert_ok();
    assert_eq!(gateway.results("a", "allowed"), 2);

    gateway.apply(&yaml.replace("x-a", "x-b")).await;
    assert_eq!(gateway.results("a", "allowed"), 0);
    assert_eq!(
        gateway
            .get(Protocol::Http1, "/", &[("x-b", "1")])
            .await
            .status,
        403
    );

    gateway.apply(&with_filters("[]")).await;
    gateway
        .get(Protocol::Http1, "/", &[("x-b", "1")])
        .await
        .assert_ok();
    assert!(!gateway.proxy.metrics().contains("filter_requests"));
}
