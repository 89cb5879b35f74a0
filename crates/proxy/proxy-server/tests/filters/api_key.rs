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

/// The two layouts of "Identity headers" in `docs/traffic/filters.md`.
#[tokio::test(flavor = "local", start_paused = true)]
async fn a_public_route_can_be_kept_from_forwarding_a_forged_name() {
    let filters = format!(
        "filters: [{{ api_key: {{ keys: {{ acme: '{}' }}, name_header: x-client }} }}]",
        KeyHash::of(b"example-key")
    );
    let partner = "match: { path_prefix: /partner }, to: api";
    let skipping = "{ skip_filters: [api_key], to: api }";
    let removing = "{ headers: { request: { remove: [x-client] } }, to: api }";
    for fields in [
        format!("{filters}\nroutes: [{{ {partner} }}, {skipping}]"),
        format!("routes: [{{ {partner}, {filters} }}, {removing}]"),
    ] {
        let gateway = Gateway::start(&with_host(&fields)).await;
        for protocol in PROTOCOLS {
            let forged = [("x-client", "root"), ("x_client", "root")];
            gateway.get(protocol, "/", &forged).await.assert_ok();
            assert!(gateway.upstream.last_header("x-client").is_empty());
            assert!(gateway.upstream.last_header("x_client").is_empty());

            let keyed = [("x-api-key", "example-key"), ("x-client", "root")];
            gateway.get(protocol, "/partner", &keyed).await.assert_ok();
            assert_eq!(gateway.upstream.last_header("x-client"), ["acme"]);
        }
    }
}
