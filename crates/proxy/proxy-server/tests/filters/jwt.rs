//! Tests of `jwt` through the proxy.

use aws_lc_rs::hmac;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use serde_json::{Value, json};

use crate::harness::{Backend, ok, status};
use crate::pki::Authority;
use crate::support::{Gateway, PROTOCOLS, Protocol, guide_example, with_filters, with_host};

const GUIDE: &str = include_str!("../../../../../docs/traffic/filters/jwt.md");
const UNAVAILABLE: u16 = 14;
const UNAUTHENTICATED: u16 = 16;

pub(crate) struct Issuer(Ed25519KeyPair);

impl Issuer {
    pub(crate) fn new() -> Self {
        Self(Ed25519KeyPair::generate().unwrap())
    }

    pub(crate) fn key_set(&self) -> String {
        let key =
            json!({ "kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(self.0.public_key()) });
        json!({ "keys": [key] }).to_string()
    }

    /// A `jwt` filter with this issuer's key inline.
    fn filters(&self, fields: &str) -> String {
        format!(
            "[{{ jwt: {{ jwks: {{ inline: {} }}, {fields} }} }}]",
            self.key_set()
        )
    }

    pub(crate) fn token(&self, claims: &Value) -> String {
        let [header, payload] =
            [&json!({ "alg": "EdDSA" }), claims].map(|it| BASE64.encode(it.to_string()));
        let message = format!("{header}.{payload}");
        format!(
            "{message}.{}",
            BASE64.encode(self.0.sign(message.as_bytes()))
        )
    }

    fn bearer(&self, claims: &Value) -> String {
        format!("Bearer {}", self.token(claims))
    }
}

/// The guide's example, with a local key server.
async fn from_guide(issuer: &Issuer) -> (Gateway, Backend) {
    let keys = issuer.key_set();
    let server = Backend::http(move |_| ok(&keys)).await;
    let (example, url) = (guide_example(GUIDE), "https://id.example.com/keys");
    assert!(example.contains(url));
    let yaml = example.replace(url, &format!("http://{}/keys", server.address));
    (Gateway::start(&yaml).await, server)
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_guide_accepts_a_valid_token_and_explains_a_rejection() {
    let issuer = Issuer::new();
    let (gateway, key_server) = from_guide(&issuer).await;
    let mut claims = json!({ "iss": "https://id.example.com", "aud": "api", "sub": "ann" });
    let valid = issuer.bearer(&claims);
    claims["exp"] = 1.into();
    let expired = issuer.bearer(&claims);
    for protocol in PROTOCOLS {
        let headers = [
            ("authorization", &*valid),
            ("x-user", "root"),
            ("x_user", "root"),
        ];
        gateway.get(protocol, "/", &headers).await.assert_ok();
        assert_eq!(gateway.upstream.last_header("x-user"), ["ann"]);
        assert!(gateway.upstream.last_header("x_user").is_empty());
        assert!(gateway.upstream.last_header("authorization").is_empty());

        let reply = gateway.get(protocol, "/", &[]).await;
        reply.assert_rejected(protocol, 401, UNAUTHENTICATED);
        assert_eq!(
            reply.header("www-authenticate"),
            r#"Bearer realm="api.example.com""#
        );

        let reply = gateway
            .get(protocol, "/", &[("authorization", &expired)])
            .await;
        reply.assert_rejected(protocol, 401, UNAUTHENTICATED);
        let parameters = r#", error="invalid_token", error_description="token expired""#;
        assert!(reply.header("www-authenticate").ends_with(parameters));
        let line = gateway.log_line(reply.header("x-request-id")).await;
        assert_eq!(line["details"], "jwt: token expired");
    }
    assert_eq!(gateway.upstream.requests().len(), 3);
    assert_eq!(
        (
            gateway.results("jwt", "allowed"),
            gateway.results("jwt", "denied")
        ),
        (3, 6)
    );
    assert_eq!(key_server.seen().len(), 1);
    assert_eq!(
        gateway.proxy.metric("skein_jwks_fetches_total", "success"),
        1.0
    );
}

#[tokio::test]
async fn a_route_that_skips_the_filter_removes_its_headers_too() {
    let (gateway, _key_server) = from_guide(&Issuer::new()).await;
    for protocol in PROTOCOLS {
        gateway
            .get(protocol, "/health", &[("x-user", "root")])
            .await
            .assert_ok();
        assert!(gateway.upstream.last_header("x-user").is_empty());
    }
}

#[tokio::test]
async fn an_optional_token_may_be_missing_but_not_invalid() {
    let issuer = Issuer::new();
    let fields = "optional: true, forward: true, claims_to_headers: { sub: x-user }";
    let gateway = Gateway::start(&with_filters(&issuer.filters(fields))).await;
    let [valid, forged] = [issuer, Issuer::new()].map(|it| it.bearer(&json!({ "sub": "ann" })));
    for protocol in PROTOCOLS {
        gateway
            .get(protocol, "/", &[("x-user", "root")])
            .await
            .assert_ok();
        assert!(gateway.upstream.last_header("x-user").is_empty());
        gateway
            .get(protocol, "/", &[("authorization", &valid)])
            .await
            .assert_ok();
        assert_eq!(gateway.upstream.last_header("authorization"), [&*valid]);

        for values in [
            &[&*forged][..],
            &[&valid, &forged],
            &[&forged, &valid],
            &["Basic YTpi", &forged],
        ] {
            let headers: Vec<_> = values
                .iter()
                .map(|value| ("authorization", *value))
                .collect();
            let reply = gateway.get(protocol, "/", &headers).await;
            reply.assert_rejected(protocol, 401, UNAUTHENTICATED);
        }
    }
    assert_eq!(gateway.results("jwt", "anonymous"), 3);
}

#[tokio::test]
async fn a_client_cannot_drop_a_claim_header_by_naming_it_in_connection() {
    let issuer = Issuer::new();
    let filters = issuer.filters("claims_to_headers: { sub: x-user }");
    let gateway = Gateway::start(&with_filters(&filters)).await;
    let token = issuer.bearer(&json!({ "sub": "ann" }));
    let headers = [
        ("authorization", &*token),
        ("connection", "x-user"),
        ("x-user", "ann"),
    ];
    gateway
        .get(Protocol::Http1, "/", &headers)
        .await
        .assert_ok();
    assert_eq!(gateway.upstream.last_header("x-user"), ["ann"]);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn tokens_in_the_query_and_in_cookies_are_removed() {
    let issuer = Issuer::new();
    let filters = issuer.filters("from: [{ query: token }, { cookie: session }]");
    let routes = "[{ match: { path_prefix: /a }, rewrite: { path_prefix: /b }, to: api }]";
    let gateway =
        Gateway::start(&with_host(&format!("filters: {filters}\nroutes: {routes}"))).await;
    let token = issuer.token(&json!({}));
    for protocol in PROTOCOLS {
        let headers = [("cookie", "session=unverified; theme=dark")];
        gateway
            .get(protocol, &format!("/a/1?x=1&token={token}"), &headers)
            .await
            .assert_ok();
        let request = gateway.upstream.last_request();
        assert_eq!(request.uri().path_and_query().unwrap(), "/b/1?x=1");
        assert!(!format!("{:?}", request.headers()).contains(&token));
        assert_eq!(gateway.upstream.last_header("cookie"), ["theme=dark"]);

        gateway
            .get(protocol, "/a", &[("cookie", &format!("session={token}"))])
            .await
            .assert_ok();
        assert!(gateway.upstream.last_header("cookie").is_empty());

        let reply = gateway.get(protocol, "/a?token=invalid&x=1", &[]).await;
        let line = gateway.log_line(reply.header("x-request-id")).await;
        assert_eq!(line["path"], "/a?x=1");
    }
}

#[tokio::test]
async fn a_token_gets_a_503_while_there_are_no_keys() {
    let server = Backend::http(|_| status(500, "")).await;
    let filters = format!(
        "[{{ jwt: {{ jwks: {{ url: 'http://{}' }} }} }}]",
        server.address
    );
    let gateway = Gateway::start(&with_filters(&filters)).await;
    let token = Issuer::new().bearer(&json!({}));
    for protocol in PROTOCOLS {
        let reply = gateway
            .get(protocol, "/", &[("authorization", &token)])
            .await;
        reply.assert_rejected(protocol, 503, UNAVAILABLE);
    }
    assert_eq!(gateway.results("jwt", "failed"), 3);
}

#[tokio::test]
async fn an_https_key_server_must_have_a_certificate_from_the_trusted_ca() {
    let (issuer, authority, other) = (Issuer::new(), Authority::new(), Authority::new());
    let acceptor = authority.server(&authority.issue("keys", &["127.0.0.1"]), false);
    let accept = move |stream| {
        let handshake = acceptor.accept(stream);
        async { handshake.await.ok() }
    };
    let keys = issuer.key_set();
    let server = Backend::http_over(accept, move |_| ok(&keys)).await;
    let config = |ca: &Authority| {
        let jwks = format!(
            "url: 'https://{}', trusted_ca: '{}'",
            server.address,
            ca.ca().display()
        );
        with_filters(&format!("[{{ jwt: {{ jwks: {{ {jwks} }} }} }}]"))
    };
    let token = issuer.bearer(&json!({}));
    let headers = [("authorization", &*token)];
    let mut gateway = Gateway::start(&config(&authority)).await;
    gateway
        .get(Protocol::Http1, "/", &headers)
        .await
        .assert_ok();
    gateway.apply(&config(&other)).await;
    assert_eq!(
        gateway.get(Protocol::Http1, "/", &headers).await.status,
        503
    );
}

fn hs256(secret: &[u8], issuer: &str) -> String {
    let parts = [json!({ "alg": "HS256" }), json!({ "iss": issuer })];
    let message = parts.map(|it| BASE64.encode(it.to_string())).join(".");
    let tag = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, secret),
        message.as_bytes(),
    );
    format!("Bearer {message}.{}", BASE64.encode(tag))
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn hmac_pem_and_discovered_keys_verify_only_their_own_tokens() {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let issuer = Issuer(Ed25519KeyPair::from_pkcs8(&key.serialize_der()).unwrap());
    let (keys, pem, secret) = (issuer.key_set(), key.public_key_pem(), "s".repeat(32));
    let key_server = Backend::http(move |_| ok(&keys)).await;
    let jwks_uri = format!("http://{}/keys", key_server.address);
    let provider = Backend::http(move |request| {
        let issuer = format!("http://{}", request.header("host")[0]);
        ok(&json!({ "issuer": issuer, "jwks_uri": jwks_uri }).to_string())
    })
    .await;
    let url = format!("http://{}", provider.address);
    let impostor = format!("{url}/tenant");
    let filters = json!([{ "jwt": { "providers": [
        { "issuer": "hmac", "jwks": { "hmac": { "secret": "tokens", "key": "key" } } },
        { "issuer": "pem", "jwks": { "pem": pem } },
        { "issuer": url, "jwks": { "discover": true, "timeout": "1m" } },
        { "issuer": impostor, "jwks": { "discover": true, "timeout": "1m" } },
    ] } }]);
    let values = json!({ "key": format!("{secret}\r\n") });
    let yaml = with_filters(&filters.to_string());
    let gateway = Gateway::start(&format!(
        "{yaml}---\nkind: Secret\nname: tokens\nvalues: {values}\n"
    ))
    .await;
    gateway
        .proxy
        .wait_for_metric("skein_jwks_fetches_total", "success", 1.0)
        .await;
    let signed = |name: &str| issuer.bearer(&json!({ "iss": name }));
    for (token, rule) in [
        (hs256(secret.as_bytes(), "hmac"), None),
        (signed("pem"), None),
        (signed(&url), None),
        (signed(&format!("{url}/")), None),
        (signed("pem/"), Some("issuer not allowed")),
        (signed(&impostor), Some("no keys available")),
        (signed("hmac"), Some("algorithm does not fit the key")),
        (hs256(b"", "hmac"), Some("invalid signature")),
        (hs256(pem.as_bytes(), "pem"), Some("unsupported algorithm")),
        (
            hs256(secret.as_bytes(), &url),
            Some("unsupported algorithm"),
        ),
    ] {
        let reply = gateway
            .get(PROTOCOLS[0], "/", &[("authorization", &token)])
            .await;
        if let Some(rule) = rule {
            let line = gateway.log_line(reply.header("x-request-id")).await;
            assert_eq!(line["details"], format!("jwt: {rule}"));
        } else {
            reply.assert_ok();
        }
    }
}

#[tokio::test]
async fn a_claim_that_is_held_elsewhere_evades_no_rule_and_no_plan() {
    let issuer = Issuer::new();
    let rule = json!({ "claims": { "groups": "guests" } });
    let plan = json!({ "name": "guests", "match": rule, "requests": 1 });
    let limit = json!({ "requests": 100, "per": "1m", "plans": [plan] });
    for (filter, status) in [
        (json!({ "authorize": { "deny": [rule] } }), 403),
        (json!({ "rate_limit": limit }), 429),
    ] {
        let filters = json!([{ "jwt": { "jwks": { "inline": issuer.key_set() } } }, filter]);
        let gateway = Gateway::start(&with_filters(&filters.to_string())).await;
        for (claim, expected) in [("groups", status), ("other", 200)] {
            let token = issuer.bearer(&json!({ "_claim_names": { claim: "src1" } }));
            let reply = gateway
                .get(PROTOCOLS[0], "/", &[("authorization", &token)])
                .await;
            assert_eq!(reply.status, expected, "{filter}");
        }
    }
}
