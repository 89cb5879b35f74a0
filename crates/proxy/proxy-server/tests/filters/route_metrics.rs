//! The metrics of virtual hosts and routes, through the proxy.

use crate::support::{Gateway, PROTOCOLS, Protocol, with_host};

const GONE: &str = "{ match: { path: /gone }, respond: { status: 410 } }";
const ORDERS: &str = "{ name: orders, match: { path: /orders }, to: api }";
const REST: &str = "{ name: rest, to: api }";

fn with_routes(routes: &[&str]) -> String {
    with_host(&format!("routes: [{}]", routes.join(", ")))
}

#[tokio::test]
async fn requests_are_counted_by_virtual_host_and_route() {
    let gateway = Gateway::start(&with_routes(&[GONE, ORDERS, REST])).await;
    for protocol in PROTOCOLS {
        for path in ["/gone", "/orders"] {
            gateway.get(protocol, path, &[]).await;
        }
    }
    for (name, labels, value) in [
        ("vhost_rq_total", r#"{virtual_host="api"}"#, 6.0),
        ("vhost_rq_time_seconds_count", "api", 6.0),
        ("vhost_rq_xx_total", r#"class="4""#, 2.0),
        ("vhost_route_rq_total", r#""api",route="orders"}"#, 3.0),
        ("vhost_route_rq_tx_bytes_total", "orders", 4.0),
        ("vhost_route_rq_time_seconds_count", r#"route="0""#, 3.0),
        ("vhost_route_rq_grpc_errors_total", "", 1.0),
        (
            "vhost_route_rq_xx_total",
            r#""orders",response_code_class="2""#,
            3.0,
        ),
    ] {
        gateway.proxy.wait_for_metric(name, labels, value).await;
    }
    let metrics = gateway.proxy.metrics();
    assert!(!metrics.contains(r#"route="rest""#), "it had no traffic");
}

#[tokio::test]
async fn a_series_lasts_as_long_as_its_route() {
    let mut gateway = Gateway::start(&with_routes(&[ORDERS, REST])).await;
    let request = async |gateway: &Gateway, total| {
        gateway.get(Protocol::Http1, "/orders", &[]).await;
        (gateway.proxy.wait_for_metric("vhost_rq_total", "", total)).await;
    };
    request(&gateway, 1.0).await;

    // The route moves, and is compiled again.
    gateway.apply(&with_routes(&[GONE, ORDERS, REST])).await;
    assert_eq!(gateway.proxy.metric("vhost_route_rq_total", "orders"), 1.0);
    request(&gateway, 2.0).await;
    (gateway
        .proxy
        .wait_for_metric("vhost_route_rq_total", "orders", 2.0))
    .await;

    gateway.apply(&with_routes(&[REST])).await;
    request(&gateway, 3.0).await;
    assert!(!gateway.proxy.metrics().contains("orders"));

    let renamed = with_routes(&[REST]).replace("VirtualHost\nname: api", "VirtualHost\nname: b");
    gateway.apply(&renamed).await;
    assert!(!gateway.proxy.metrics().contains("virtual_host="));
}

#[test]
fn a_route_name_must_be_unique_and_not_a_number() {
    let yaml = with_routes(&[ORDERS, ORDERS, "{ name: '7', to: api }"]);
    let errors = proxy_config::parse_documents("test", &yaml).unwrap_err();
    let errors: Vec<_> = errors.iter().map(ToString::to_string).collect();
    assert!(errors[0].contains("routes[1].name: `orders` is given twice"));
    assert!(errors[1].contains("routes[2].name: a number stands for"));
}
