//! Tests of `api_key` through the proxy.

use proxy_config::filter::api_key::KeyHash;

use crate::support::{Gateway, PROTOCOLS, with_filters, with_host};

const GUIDE: &str = include_str!("../../../../../docs/traffic/filters/api-key.md");
const UNAUTHENTICATED: u16 = 16;

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_guide_admits_its_key_and_no_other() {
    let gateway = Gateway::from_guide(GUIDE).await;
    let hash = KeyHash::of(b"example-key").to_string();
    for protocol in PROTOCOLS {
        let headers = [("x-api-key", "example-key"), ("x-client", "root")];
        gateway.get(protocol, "/", &headers).await.assert_ok();
        assert_eq!(gateway.upstream.last_header("x-client"), ["billing"]);
        assert!(gateway.upstream.last_header("x-api-key").is_empty());

        for (headers, rule) in [
            (&[][..], "missing API key"),
            (&[("x-api-key", "")], "missing API key"),
            (&[("x-api-key", "Example-key")], "unknown API key"),
            (&[("x-api-key", hash.as_str())], "unknown API key"),
            (
                &[("x-api-key", "example-key"), ("x-api-key", "b")],
                "conflicting credentials",
            ),
        ] {
            let reply = gateway.get(protocol, "/", headers).await;
            reply.assert_rejected(protocol, 401, UNAUTHENTICATED);
            assert_eq!(
                reply.header("www-authenticate"),
                r#"ApiKey realm="api.example.com""#
            );
            let line = gateway.log_line(reply.header("x-request-id")).await;
            assert_eq!(line["details"], format!("api_key: {rule}"));
        }
    }
    assert_eq!(gateway.results("api_key", "allowed"), 3);
    assert_eq!(gateway.results("api_key", "denied"), 15);
}

#[tokio::test]
async fn only_the_verified_key_is_forwarded() {
    let filters = format!(
        "[{{ api_key: {{ keys: {{ billing: '{}' }}, forward: true, optional: true, \
         name_header: x-client, from: [{{ header: authorization }}, {{ query: key }}, \
         {{ cookie: key }}] }} }}]",
        KeyHash::of(b"a/b")
    );
    let gateway = Gateway::start(&with_filters(&filters)).await;
    let query = || {
        gateway
            .upstream
            .last_request()
            .uri()
            .query()
            .map(str::to_owned)
    };
    for protocol in PROTOCOLS {
        let headers = [
            ("authorization", "bearer a/b"),
            ("cookie", "key=unverified"),
        ];
        gateway
            .get(protocol, "/?key=unverified", &headers)
            .await
            .assert_ok();
        assert_eq!(
            gateway.upstream.last_header("authorization"),
            ["bearer a/b"]
        );
        assert!(gateway.upstream.last_header("cookie").is_empty());
        assert_eq!(query(), None);

        gateway.get(protocol, "/?key=a%2Fb", &[]).await.assert_ok();
        assert_eq!(query().as_deref(), Some("key=a%2Fb"));
        gateway
            .get(protocol, "/", &[("cookie", "key=a/b")])
            .await
            .assert_ok();
        assert_eq!(gateway.upstream.last_header("x-client"), ["billing"]);

        gateway
            .get(protocol, "/", &[("x-client", "root")])
            .await
            .assert_ok();
        assert!(gateway.upstream.last_header("x-client").is_empty());
        let reply = gateway
            .get(protocol, "/?key=wrong", &[("cookie", "key=a/b")])
            .await;
        reply.assert_rejected(protocol, 401, UNAUTHENTICATED);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_name_cannot_be_forged_on_another_route_to_the_same_upstream() {
    let config = with_host(&format!(
        "routes:
- match: {{ path_prefix: /partner }}
  filters: [{{ api_key: {{ keys: {{ acme: '{}' }}, name_header: x-client }} }}]
  to: api
- {{ match: {{ path_prefix: /other }}, to: other }}
- {{ to: api }}
---
{{ kind: Cluster, name: other, endpoints: [\"127.0.0.1:9000\"] }}",
        KeyHash::of(b"example-key")
    ));
    let gateway = Gateway::start(&config).await;
    for protocol in PROTOCOLS {
        let forged = [("x-client", "root"), ("x_client", "root"), ("x-a", "b")];
        gateway.get(protocol, "/", &forged).await.assert_ok();
        assert!(gateway.upstream.last_header("x-client").is_empty());
        assert!(gateway.upstream.last_header("x_client").is_empty());
        assert_eq!(gateway.upstream.last_header("x-a"), ["b"]);

        gateway.get(protocol, "/other", &forged).await.assert_ok();
        assert_eq!(gateway.upstream.last_header("x-client"), ["root"]);

        let keyed = [("x-api-key", "example-key"), ("x-client", "root")];
        gateway.get(protocol, "/partner", &keyed).await.assert_ok();
        assert_eq!(gateway.upstream.last_header("x-client"), ["acme"]);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn another_routes_identity_header_takes_no_credentials_from_a_filter() {
    let keys = format!("keys: {{ acme: '{}' }}", KeyHash::of(b"example-key"));
    let config = with_host(&format!(
        "routes:
- match: {{ path_prefix: /partner }}
  filters: [{{ api_key: {{ {keys}, name_header: x-client }} }}]
  to: api
- filters: [{{ api_key: {{ {keys}, from: [{{ header: x-client }}] }} }}]
  to: api"
    ));
    let gateway = Gateway::start(&config).await;
    for protocol in PROTOCOLS {
        let keyed = [("x-client", "example-key")];
        gateway.get(protocol, "/", &keyed).await.assert_ok();
    }
}
