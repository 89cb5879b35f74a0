//! Changes applied to a real proxy, with upstreams on loopback.

use futures_util::future::join_all;
use model::ConfigRevision;
use proxy_config::{ConfigSet, parse_documents, validate_config};
use proxy_secrets::PlaintextKeys;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    date_time_ymd,
};
use serde_json::json;
use tls::{ClientAuth, PemSource, ServerContext, ServerSettings, Version};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket};

use super::*;
use crate::net::io::Stream;
use crate::runtime::options::ProxyOptions;

const WEB: &str = "{kind: Listener, name: web, bind: ':80', protocol: http}";
const TCP: &str = "{kind: Listener, name: db, bind: ':81', protocol: tcp, to: a}";

#[derive(Debug)]
struct Network;

impl NodeNetwork for Network {
    fn is_listening(&self, address: SocketAddr) -> io::Result<bool> {
        Ok(std::net::TcpListener::bind(address).is_err())
    }

    fn resolves(&self, name: &DnsName) -> bool {
        name.to_string().starts_with("alias.")
    }
}

/// Applies `base`, then `change` on top of it, and checks that.
async fn checked(base: &[&str], change: &[&str]) -> ChangeChecks {
    let node = TargetNode {
        node: "n1".parse().unwrap(),
        labels: [].into(),
        proxy_ip: [127, 0, 0, 1].into(),
    };
    let parse = |documents: &[&str]| parse_documents("test", &documents.join("\n---\n")).unwrap();
    let mut set = ConfigSet::from_iter(parse(base));
    let old = validate_config(&set).unwrap();
    parse(change).into_iter().for_each(|it| set.insert(it));
    let [before, after] = [&old, &old.next(&set).unwrap()].map(|linked| {
        let mut config = linked.compile(&node, None, ConfigRevision(1)).config;
        for listener in Arc::make_mut(&mut config).listeners.values_mut() {
            Arc::make_mut(listener).bind.set_port(0);
        }
        config
    });
    let proxy = Arc::new(
        ProxyServer::start(ProxyOptions {
            workers: 1,
            ..ProxyOptions::default()
        })
        .unwrap(),
    );
    proxy.apply(Arc::clone(&after)).await;
    let checker = ChangeChecker {
        proxy: Arc::clone(&proxy),
        keys: Arc::new(PlaintextKeys),
        node,
        network: Arc::new(Network),
        retry_time: Duration::ZERO,
        earlier_health: Arc::default(),
    };
    let results = watch::Sender::default();
    checker.run(before, after, &results).await;
    proxy.drain(Duration::ZERO).await;
    let results = results.borrow().clone();
    assert!(results.is_finished);
    results
}

/// A base, a change, and a part of the first failure or else of the summary.
type Case<'a> = (&'a [&'a str], &'a [&'a str], Result<&'a str, &'a str>);

async fn assert_cases(cases: &[Case<'_>]) {
    let results = join_all(cases.iter().map(|(base, change, _)| checked(base, change))).await;
    for (index, (results, (.., expected))) in results.iter().zip(cases).enumerate() {
        let holds = match expected {
            Ok(text) => results.failed.is_empty() && results.phrases().join(", ").contains(text),
            Err(text) => results.failed.iter().any(|it| it.message.contains(text)),
        };
        assert!(
            holds,
            "case {index}: expected {expected:?}, got {results:?}"
        );
    }
}

/// A port that refuses connections until the socket listens.
fn reserved() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

fn listening() -> (TcpListener, SocketAddr) {
    let (socket, address) = reserved();
    (socket.listen(128).unwrap(), address)
}

fn cluster(name: &str, endpoints: &[SocketAddr], rest: &str) -> String {
    format!(
        "{{kind: Cluster, name: {name}, endpoints: {}, {rest}}}",
        json!(endpoints)
    )
}

fn host(domain: &str, route: &str) -> String {
    format!("{{kind: VirtualHost, name: shop, domains: ['{domain}'], routes: [{{{route}}}]}}")
}

fn parameters(names: &[&str]) -> CertificateParams {
    CertificateParams::new(Vec::from_iter(names.iter().map(ToString::to_string))).unwrap()
}

fn secret(chain: &str, key: &KeyPair) -> String {
    format!(
        "kind: Secret\nname: site\ncertificate_chain: {chain:?}\nprivate_key: {:?}",
        key.serialize_pem()
    )
}

fn self_signed(names: &[&str], edit: fn(&mut CertificateParams)) -> String {
    let (mut parameters, key) = (parameters(names), KeyPair::generate().unwrap());
    edit(&mut parameters);
    secret(&parameters.self_signed(&key).unwrap().pem(), &key)
}

fn https(tls: &str) -> String {
    format!("{{kind: Listener, name: web, bind: ':80', protocol: http, tls: {tls}}}")
}

#[tokio::test]
async fn only_endpoints_that_the_change_breaks_fail_it() {
    let ((_up, up), (_down, down)) = (listening(), reserved());
    let [live, dead, both] = [&[up][..], &[down], &[up, down]].map(|it| cluster("a", it, ""));
    let probed = |at| cluster("a", &[at], "probe: {http: /ok, timeout: 100ms}");
    let tuned = cluster("a", &[down], "balance: round_robin");
    let named = |name| format!("{{kind: Cluster, name: a, endpoints: ['{up}', '{name}:80']}}");
    let (alias, typo) = (named("alias.test"), named("typo.test"));
    let (udp, elsewhere) = (
        TCP.replace("tcp", "udp"),
        TCP.replace("to:", "nodes: [n2], to:"),
    );
    let empty = "{kind: Cluster, name: a, service: typo}";
    assert_cases(&[
        (
            &[TCP, &live],
            &[&dead],
            Err("Cluster/a: Connection refused"),
        ),
        (&[TCP, &live], &[&both], Err(&down.to_string())),
        (&[TCP, &both], &[&dead], Err("refused")),
        (&[TCP, &both], &[&live], Ok("1 endpoint accepts")),
        (&[TCP, &dead], &[&both], Ok("accept")),
        (&[TCP, &dead], &[&tuned], Ok("not verified: Cluster/a")),
        (&[TCP, &live], &[&typo], Err("does not resolve")),
        (&[TCP, &live], &[&probed(up)], Err("the probe of")),
        (&[TCP, &dead], &[&probed(down)], Ok("not verified")),
        (&[TCP, &live], &[&alias], Ok("accept")),
        (&[TCP, &live], &[empty], Err("no endpoint")),
        (&[empty], &[TCP], Ok("no endpoint")),
        (&[&udp, &live], &[&dead], Ok("only a datagram")),
        (&[&udp, &live], &[&typo], Err("does not resolve")),
        (
            &[WEB, &elsewhere, &live],
            &[&dead],
            Ok("1 listener is open"),
        ),
    ])
    .await;
}

#[tokio::test]
async fn redirected_traffic_and_new_instances_need_a_working_endpoint() {
    let ((_up, up), (_down, down)) = (listening(), reserved());
    let a = cluster("a", &[up], "subsets: {keys: [[v]]}");
    let base = [WEB, &a, &cluster("b", &[down], ""), &host("*", "to: a")];
    let route = |route| host("*", route);
    let canary = [WEB, &a, base[2], &route("to: {a: 9, b: 1}")];
    let taker = host("x.test", "to: b").replace("shop", "taker");
    let service = |at| format!("{{kind: Service, name: api, instances: [{{address: '{at}'}}]}}");
    let (served, broken) = (service(up), service(down));
    assert_cases(&[
        (&base, &[&route("to: b")], Err("Cluster/b")),
        (&canary, &[&route("to: {a: 1, b: 9}")], Err("Cluster/b")),
        (&canary, &[&route("to: {a: 99, b: 1}")], Ok("open")),
        (&base, &[&taker], Err("Cluster/b")),
        (&base, &[&route("to: {a: 1, b: 0}")], Ok("open")),
        (&base, &[&route("to: a, mirror: [{to: b}]")], Ok("open")),
        (&base, &[&route("to: a, subset: {v: x}")], Err("subset")),
        (&[&served], &[&broken], Err("of Service/api: Connection")),
        (&[&broken], &[&served], Ok("1 endpoint accepts")),
        (&[WEB], &[&broken], Ok("not verified")),
        (
            &[&served],
            &["{kind: Service, name: api}"],
            Err("remaining"),
        ),
    ])
    .await;
}

#[tokio::test]
async fn an_upstream_gets_no_request_and_a_removed_or_unused_one_no_connection() {
    let [(old, removed), (new, added), (idle, unused)] = [(); 3].map(|()| listening());
    let base = [WEB, &host("*", "to: a"), &cluster("a", &[removed], "")];
    let results = checked(
        &base,
        &[&cluster("a", &[added], ""), &cluster("b", &[unused], "")],
    )
    .await;
    assert_eq!((results.endpoints, results.unverified_count), (1, 0));
    assert_eq!(
        new.accept().await.unwrap().0.read(&mut [0]).await.unwrap(),
        0
    );
    for listener in [old, idle] {
        assert!(listener.into_std().unwrap().accept().is_err());
    }
}

/// A TLS server for `db.test` that closes its first connections, and the Secret of its CA.
fn tls_upstream(dropped: usize, needs_certificate: bool) -> (SocketAddr, String) {
    let key = KeyPair::generate().unwrap();
    let pem = parameters(&["db.test"]).self_signed(&key).unwrap().pem();
    let inline = |text: &str| PemSource::inline("pem", "test", text);
    let context = ServerContext::load(ServerSettings {
        certificates: vec![(inline(&pem), inline(&key.serialize_pem()))],
        tickets: None,
        require_sni_match: false,
        client_auth: needs_certificate.then(|| ClientAuth {
            ca: inline(&pem),
            optional: false,
            names: Vec::new(),
        }),
        min_version: Version::V13,
        alpn: Vec::new(),
    })
    .unwrap();
    let (listener, address) = listening();
    tokio::spawn(async move {
        for _ in 0..dropped {
            listener.accept().await.unwrap();
        }
        while let Ok((stream, _)) = listener.accept().await {
            let _ = Stream::handshake(stream, &[], context.session().unwrap())
                .await
                .map(|mut it| tokio::spawn(async move { it.read(&mut [0]).await }));
        }
    });
    (
        address,
        format!("kind: Secret\nname: ca\ntrusted_ca: {pem:?}"),
    )
}

#[tokio::test]
async fn upstream_handshakes_are_retried_and_compared_with_the_old_settings() {
    let tls = |at, sni| cluster("a", &[at], &format!("tls: {{trusted_ca: ca, sni: {sni}}}"));
    let ((up, ca), (flaky, other_ca)) = (tls_upstream(0, false), tls_upstream(2, false));
    let [good, bad, worse] = ["db.test", "x.test", "y.test"].map(|sni| tls(up, sni));
    let moved = tls(flaky, "db.test");
    assert_cases(&[
        (&[TCP, &ca, &good], &[&bad], Err("x.test")),
        (&[TCP, &ca, &good], &[&other_ca], Err("Cluster/a")),
        (&[TCP, &ca, &bad], &[&worse], Ok("not verified")),
        (
            &[TCP, &ca, &good],
            &[&other_ca, &moved],
            Ok("1 endpoint accepts"),
        ),
    ])
    .await;
}

#[tokio::test]
async fn an_upstream_that_requires_a_client_certificate_is_noticed() {
    let ((_up, up), (strict, ca)) = (listening(), tls_upstream(0, true));
    let moved = cluster("a", &[strict], "tls: {trusted_ca: ca, sni: db.test}");
    assert_cases(&[(
        &[TCP, &ca, &cluster("a", &[up], "")],
        &[&moved],
        Err("Cluster/a"),
    )])
    .await;
}

#[tokio::test]
async fn a_served_name_must_keep_a_valid_certificate() {
    let (web, auto) = (https("{certificates: [site]}"), https("auto"));
    let [shop, any, below, new] = ["a.shop.test", "*", "*.shop.test", "new.test"]
        .map(|it| host(it, "respond: {status: 200}"));
    let [right, wrong, wildcard] =
        ["a.shop.test", "other.test", "*.shop.test"].map(|it| self_signed(&[it], |_| {}));
    let wide = self_signed(&["a.shop.test", "127.0.0.1"], |_| {});
    let edited = |edit| self_signed(&["a.shop.test"], edit);
    let expired = edited(|it| it.not_after = date_time_ymd(2001, 1, 1));
    let early = edited(|it| it.not_before = date_time_ymd(3000, 1, 1));
    let client = edited(|it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]);
    let (_, ca) = tls_upstream(0, false);
    let mutual = https(
        "{certificates: [site], client_certificate: {trusted_ca: ca}}, proxy_protocol: required",
    );
    let base = [&*web, &shop, &right];
    assert_cases(&[
        (&base, &[&wrong], Err("the certificate is for other.test")),
        (&base, &[&expired], Err("expired on 2001")),
        (&base, &[&early], Err("not valid before")),
        (&base, &[&client], Err("server authentication")),
        (&base, &[WEB], Err("no longer serves TLS")),
        (&base, &[&auto], Err("no managed certificate")),
        (&base, &[&wildcard], Ok("1 name gets")),
        (&base, &[&ca, &mutual], Ok("1 name gets")),
        (
            &base,
            &[&new],
            Ok("not verified: the handshake for new.test"),
        ),
        (
            &[&web, &shop, &expired],
            &[&wrong],
            Ok("before the change too"),
        ),
        (&[&web, &shop, &wide], &[&right], Ok("1 name gets")),
        (&[&web, &any, &wide], &[&right], Err("127.0.0.1")),
        (&[&web, &below, &wildcard], &[&right], Err("*.shop.test")),
        (&[&auto, &shop], &[&new], Ok("no managed certificate")),
        (&[&auto, &shop], &[&web, &wrong], Err("other.test")),
    ])
    .await;
}

#[tokio::test]
async fn a_chain_must_keep_its_intermediate() {
    let key = KeyPair::generate().unwrap();
    let [root, middle] = ["root", "middle"].map(|name| {
        let mut ca = parameters(&[]);
        ca.distinguished_name.push(DnType::CommonName, name);
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca
    });
    let intermediate = middle
        .signed_by(&key, &Issuer::new(root, &key))
        .unwrap()
        .pem();
    let leaf = parameters(&["shop.test"])
        .signed_by(&key, &Issuer::new(middle, &key))
        .unwrap()
        .pem();
    let (bare, full) = (secret(&leaf, &key), secret(&(leaf + &intermediate), &key));
    let (web, shop) = (
        https("{certificates: [site]}"),
        host("*", "respond: {status: 200}"),
    );
    assert_cases(&[
        (&[&web, &shop, &full], &[&bare], Err("intermediate")),
        (&[&web, &shop, &bare], &[&full], Ok("1 name gets")),
    ])
    .await;
}

#[tokio::test]
async fn checks_beyond_the_limit_are_reported() {
    // UDP endpoints are never dialed.
    let many = Vec::from_iter((1..=1100).map(|port| SocketAddr::from(([127, 0, 0, 1], port))));
    let results = checked(
        &[WEB],
        &[&TCP.replace("tcp", "udp"), &cluster("a", &many, "")],
    )
    .await;
    assert!(results.unverified[0].message.contains("beyond the limits"));
    assert!(results.unverified_count as usize >= many.len() - CHECKS_MAX);
}

#[tokio::test]
async fn only_a_new_root_that_cannot_be_served_fails_the_change() {
    let [old, new] = ["/a", "/b"].map(|it| host("a", &format!("files: {{root: {it}}}")));
    let tuned = host("a", "files: {root: /a, extensions: [html]}");
    assert_cases(&[
        (
            &[WEB, &old],
            &[&new],
            Err("/b of VirtualHost/shop: the root"),
        ),
        (&[WEB, &old], &[&tuned], Ok("")),
    ])
    .await;
}

/// A server that responds to the first bytes of each connection.
fn responding(respond: impl Fn(SocketAddr, &str) -> String + Copy + Send + 'static) -> SocketAddr {
    let (listener, address) = listening();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut request = vec![0; 4096];
                let length = stream.read(&mut request).await.unwrap_or(0);
                let response = respond(address, &String::from_utf8_lossy(&request[..length]));
                let _ = stream.write_all(response.as_bytes()).await;
                let _ = stream.shutdown().await;
                let _ = stream.read_to_end(&mut request).await;
            });
        }
    });
    address
}

#[tokio::test]
async fn a_probe_must_keep_excluded_endpoints_out() {
    let all =
        ["role:master", "role:slave", "role:slave"].map(|it| responding(move |_, _| it.into()));
    let probed = |at: &[SocketAddr], expect: &str, closed: bool| {
        let steps = format!("[{{send: INFO, expect: '{expect}'}}]");
        cluster(
            "a",
            at,
            &format!("probe: {{steps: {steps}, timeout: 3s, fail_closed: {closed}}}"),
        )
    };
    let [primary, replicas, broken, any] =
        ["master", "slave", "typo", "role"].map(|it| probed(&all, it, true));
    let [open, open_replicas, open_any] =
        ["master", "slave", "role"].map(|it| probed(&all, it, false));
    let [pair, open_pair] = [true, false].map(|it| probed(&all[..2], "master", it));
    let (single, unprobed) = (probed(&all[..1], "master", true), cluster("a", &all, ""));
    let reworded = probed(&all, "role:slave", false);
    let panicking = open.replace("probe:", "panic_threshold: 50, probe:");
    let base = [TCP, &primary];
    assert_cases(&[
        (&base, &[&panicking], Err("panic mode starts")),
        (&base, &[&open], Err("without `fail_closed`")),
        (&base, &[&replicas], Err("was excluded")),
        (&base, &[&any], Err("was excluded")),
        (&base, &[&unprobed], Err("was excluded")),
        (&[TCP, &pair], &[&open_pair], Err("without `fail_closed`")),
        (&[TCP, &broken], &[&open_any], Ok("accept")),
        (&[TCP, &single], &[&open_any], Ok("accept")),
        (&[TCP, &unprobed], &[&open_replicas], Ok("accept")),
        (&[TCP, &open_replicas], &[&reworded], Ok("accept")),
    ])
    .await;
}

/// An OpenID provider whose client `app` has the secret `right`. Other clients get this refusal.
fn provider(status: u16, field: &'static str, code: &'static str) -> SocketAddr {
    responding(move |at, request| {
        let url = |path: &str| format!("http://{at}{path}");
        let key = json!({"kty": "OKP", "crv": "Ed25519", "x": "WGZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmY"});
        let document = json!({
            "issuer": url(""), "authorization_endpoint": url("/auth"),
            "token_endpoint": url("/token"), "jwks_uri": url("/keys"),
        });
        let (status, body) = match request.split(' ').nth(1).unwrap_or_default() {
            "/.well-known/openid-configuration" => (200, document),
            "/keys" => (200, json!({"keys": [key]})),
            "/token" if request.contains("YXBwOnJpZ2h0") => {
                (400, json!({"error": "invalid_grant"}))
            }
            "/token" | "/" => (status, json!({field: code})),
            _ => (404, json!({})),
        };
        format!("HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n{body}")
    })
}

fn filtered(filter: &str) -> String {
    host(
        "shop.test",
        &format!("filters: [{{{filter}}}], respond: {{status: 200}}"),
    )
}

#[tokio::test]
async fn a_changed_client_secret_is_tried() {
    let login = |at: SocketAddr| {
        filtered(&format!(
            "oidc: {{issuer: 'http://{at}', client_id: app, \
             client_secret: {{secret: s, key: a}}, cookie_secret: {{secret: s, key: b}}}}"
        ))
    };
    let [right, wrong, revoked] = ["right", "wrong", "revoked"].map(|it| {
        format!(
            "{{kind: Secret, name: s, values: {{a: {it}, b: {}}}}}",
            "x".repeat(32)
        )
    });
    let standard = login(provider(401, "error", "invalid_client"));
    let keycloak = login(provider(400, "error", "unauthorized_client"));
    let okta = login(provider(400, "errorCode", "invalid_client"));
    let code_first = login(provider(400, "error", "invalid_grant"));
    let busy = login(provider(429, "error", "slow_down"));
    let (_down, down) = reserved();
    let down = login(down);
    let [standard, keycloak, okta, code_first, busy, down] =
        [&standard, &keycloak, &okta, &code_first, &busy, &down]
            .map(|it| [WEB, it.as_str(), &right]);
    let expired = [WEB, standard[1], &revoked];
    assert_cases(&[
        (&standard, &[&wrong], Err("invalid_client")),
        (&keycloak, &[&wrong], Err("unauthorized_client")),
        (&okta, &[&wrong], Err("invalid_client")),
        (&expired, &[&wrong], Err("invalid_client")),
        (&expired, &[&right], Ok("1 provider responds")),
        (&code_first, &[&wrong], Ok("does not show whether")),
        (&busy, &[&wrong], Ok("not verified")),
        (&down, &[&wrong], Ok("before the change too")),
        (&standard, &[down[1]], Err("discovery")),
    ])
    .await;
}

#[tokio::test]
async fn changed_key_servers_authorization_services_and_collectors_are_tried() {
    let (up, (_down, down)) = (provider(401, "error", "denied"), reserved());
    let [keys, typo] = ["keys", "typo"].map(|it| {
        filtered(&format!(
            "jwt: {{issuer: a, jwks: {{url: 'http://{up}/{it}'}}}}"
        ))
    });
    let [live, dead] = [up, down].map(|it| {
        filtered(&format!(
            "ext_authz: {{url: 'http://{it}', fail_open: true}}"
        ))
    });
    let collector = responding(|_, _| "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n".into());
    let [traced, lost] =
        [collector, down].map(|it| format!("{{kind: Defaults, tracing: {{otlp: 'http://{it}'}}}}"));
    assert_cases(&[
        (&[WEB, &keys], &[&typo], Err("404")),
        (&[WEB, &typo], &[&keys], Ok("1 provider responds")),
        (&[WEB, &live], &[&dead], Err("the provider of")),
        (&[WEB, &dead], &[&live], Ok("1 provider responds")),
        (&[&traced], &[&lost], Err("the trace collector")),
        (&[WEB], &[&lost], Ok("not verified")),
    ])
    .await;
}
