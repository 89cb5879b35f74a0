//! Tests of `rate_limit` through the proxy.

use futures_util::future::join_all;

use crate::support::{Gateway, PROTOCOLS, Protocol, with_filters, with_host};

const GUIDE: &str = include_str!("../../../../../docs/traffic/filters/rate-limit.md");

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_example_of_the_guide_limits_each_api_key() {
    let gateway = Gateway::from_guide(GUIDE).await;
    for protocol in PROTOCOLS {
        let key = format!("secret-{protocol:?}");
        let headers = [("x-api-key", &*key)];
        for _ in 0..5 {
            let reply = gateway.get(protocol, "/reports", &headers).await;
            reply.assert_ok();
        }
        let reply = gateway.get(protocol, "/reports", &headers).await;
        reply.assert_rejected(protocol, 429, 8);
        let seconds: u64 = reply.header("retry-after").parse().unwrap();
        assert!((1..=720).contains(&seconds), "{seconds}");

        let line = gateway.log_line(reply.header("x-request-id")).await;
        assert_eq!(line["flags"], "RL");
        assert_eq!(line["filter"], "reports");
        assert_eq!(line["rule"], "5 per 1h by header x-api-key");
        assert!(!line.to_string().contains(&key), "{line}");
        gateway.get(protocol, "/", &headers).await.assert_ok();
    }
    assert_eq!(gateway.upstream.requests().len(), 18);
    assert_eq!(gateway.results("reports", "allowed"), 15);
    assert_eq!(gateway.results("reports", "limited"), 3);
    assert_eq!(gateway.results("rate_limit", "allowed"), 21);
}

#[tokio::test]
async fn all_workers_together_admit_exactly_the_burst() {
    let filters = "[{ rate_limit: { requests: 1, per: 1h, burst: 20, by: client_ip } }]";
    let gateway = Gateway::start(&with_filters(filters)).await;
    let replies = join_all((0..50).map(|_| gateway.get(Protocol::Http1, "/", &[]))).await;
    let count = |status| replies.iter().filter(|it| it.status == status).count();
    assert_eq!((count(200), count(429)), (20, 30));
}

#[tokio::test]
async fn buckets_are_per_route_and_survive_an_unrelated_change() {
    let config = |timeout| {
        with_host(&format!(
            "filters: [{{ rate_limit: {{ requests: 1, per: 1h, by: route }} }}]\n\
             routes: [{{ match: {{ path: /a }}, to: api }}, {{ to: api, timeout: {timeout} }}]"
        ))
    };
    let mut gateway = Gateway::start(&config("30s")).await;
    for (path, status) in [("/a", 200), ("/b", 200), ("/a", 429), ("/c", 429)] {
        let reply = gateway.get(Protocol::Http2, path, &[]).await;
        assert_eq!(reply.status, status, "{path}");
    }
    gateway.apply(&config("40s")).await;
    assert_eq!(gateway.get(Protocol::Http2, "/a", &[]).await.status, 429);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_dry_run_logs_and_counts_but_rejects_nothing() {
    let filters = "[{ rate_limit: { requests: 1, per: 1h, dry_run: true } }]";
    let gateway = Gateway::start(&with_filters(filters)).await;
    for _ in 0..2 {
        gateway.get(Protocol::Http1, "/", &[]).await.assert_ok();
    }
    let request = gateway.upstream.last_request();
    let id = request.headers()["x-request-id"].to_str().unwrap();
    let line = gateway.log_line(id).await;
    assert_eq!(line["would_reject"], "rate_limit");
    assert_eq!(line["would_reject_rule"], "1 per 1h");
    assert_eq!(gateway.results("rate_limit", "would_limit"), 1);
}
