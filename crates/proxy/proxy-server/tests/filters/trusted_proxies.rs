//! Who the client is: routes, filters, plugins, logs, mirrors and upstreams must all agree.

use std::io;
use std::sync::Arc;

use proxy_server::ProxyOptions;
use proxy_wasm::ModuleSource;
use sha2::{Digest as _, Sha256};
use testkit::eventually;

use crate::harness::{Backend, TestProxy, config};
use crate::pki::{Authority, connect};
use crate::support::{Gateway, PROTOCOLS, Server, with_filters, with_host};

const FOR: &str = "x-forwarded-for";
const CLAIMED: &str = "192.0.2.1";
const PEER: &str = "127.0.0.1";
const BOTH: &str = "192.0.2.1, 127.0.0.1";
const OTHERS: [&str; 4] = [
    "forwarded",
    "x-forwarded-host",
    "x-forwarded-user",
    "x-real-ip",
];

/// Copies `x-forwarded-for` to `x-seen`.
const PLUGIN: &str = r#"(module
  (import "env" "proxy_get_header_map_value" (func $get (param i32 i32 i32 i32 i32) (result i32)))
  (import "env" "proxy_add_header_map_value" (func $add (param i32 i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (data (i32.const 16) "x-forwarded-for")
  (data (i32.const 32) "x-seen")
  (func (export "proxy_abi_version_0_2_1"))
  (func (export "proxy_on_memory_allocate") (param i32) (result i32) (i32.const 1024))
  (func (export "proxy_on_context_create") (param i32 i32))
  (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
    (drop (call $get (i32.const 0) (i32.const 16) (i32.const 15) (i32.const 4) (i32.const 8)))
    (drop (call $add (i32.const 0) (i32.const 32) (i32.const 6)
      (i32.load (i32.const 4)) (i32.load (i32.const 8))))
    (i32.const 0)))"#;

struct Module(Vec<u8>);

impl ModuleSource for Module {
    fn load(&self, _: &str) -> io::Result<Vec<u8>> {
        Ok(self.0.clone())
    }
}

fn with_settings(yaml: &str, defaults: &str, listener: &str) -> String {
    let yaml = yaml.replace("protocol: http", &format!("protocol: http\n{listener}"));
    format!("{yaml}\n---\nkind: Defaults\naccess_log: json\n{defaults}\n")
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn every_reader_of_a_request_sees_the_same_client() {
    let (near, far) = (
        "trusted_proxies: [127.0.0.0/8]",
        "trusted_proxies: [10.0.0.0/8]",
    );
    // The last is the list that routes and upstreams see.
    for (defaults, listener, client, forwarded) in [
        ("", "", PEER, PEER),
        ("", "trusted_hops: 1", CLAIMED, BOTH),
        ("", "untrusted_forwarded_headers: keep", PEER, BOTH),
        ("", near, CLAIMED, BOTH),
        ("", far, PEER, PEER),
        ("", &format!("{far}\ntrusted_hops: 1"), PEER, PEER),
        (near, "", CLAIMED, BOTH),
        (near, "trusted_proxies: []", PEER, PEER),
    ] {
        let scheme = if client == PEER { "http" } else { "https" };
        let host = with_host(&format!(
            "filters: [{{ authorize: {{ allow: [{{ client_ips: [{client}] }}] }} }}]\n\
             routes: [{{ to: api, mirror: [{{ to: api }}], match: {{ headers: [\
             {{ name: {FOR}, exact: '{forwarded}' }}, {{ name: x-forwarded-proto, exact: {scheme} }}] }} }}]"
        ));
        let gateway = Gateway::start(&with_settings(&host, defaults, listener)).await;
        let mut sent = vec![
            (FOR, CLAIMED),
            ("x-forwarded-proto", "https"),
            ("x-request-id", "a"),
        ];
        sent.extend(OTHERS.map(|name| (name, "sent")));
        let case = format!("{defaults}; {listener}");
        for protocol in PROTOCOLS {
            gateway.get(protocol, "/", &sent).await.assert_ok();
        }
        eventually("the mirrors", || gateway.upstream.requests().len() == 6).await;
        for seen in gateway.upstream.requests() {
            let values = |name| Vec::from_iter(seen.headers().get_all(name));
            assert_eq!(values(FOR), [forwarded], "{case}");
            assert_eq!(values("x-forwarded-proto"), [scheme], "{case}");
            for name in OTHERS {
                assert_eq!(values(name).is_empty(), forwarded == PEER, "{case}: {name}");
            }
        }
        assert_eq!(gateway.log_line("a").await["client"], client, "{case}");
    }
}

#[tokio::test]
async fn a_plugin_sees_the_peer_last() {
    let module = wat::parse_str(PLUGIN).unwrap();
    let (digest, size) = (
        data_encoding::HEXLOWER.encode(&Sha256::digest(&module)),
        module.len(),
    );
    let yaml = with_filters("[{ wasm: { plugin: copy } }]")
        + &format!("---\nkind: Plugin\nname: copy\nsha256: \"{digest}\"\nsize: {size}B");
    for (listener, expected) in [("untrusted_forwarded_headers: keep", BOTH), ("", PEER)] {
        let options = ProxyOptions {
            modules: Arc::new(Module(module.clone())),
            ..ProxyOptions::default()
        };
        let yaml = with_settings(&yaml, "", listener);
        let gateway = Gateway::start_with(options, Server::ok().await, &yaml).await;
        for protocol in PROTOCOLS {
            gateway
                .get(protocol, "/", &[(FOR, CLAIMED)])
                .await
                .assert_ok();
            assert_eq!(gateway.upstream.last_header("x-seen"), [expected]);
            assert_eq!(gateway.upstream.last_header(FOR), [expected]);
        }
    }
}

#[tokio::test]
async fn trust_follows_the_proxy_header_and_survives_other_spellings() {
    let backend = Backend::with_body("ok").await;
    let listener = "proxy_protocol: required\ntrusted_proxies: [10.0.0.1, 127.0.0.0/8]";
    let yaml = with_settings(&config("", "", &[backend.address]), "", listener);
    let proxy = TestProxy::start(&yaml).await;
    let named = "connection: X-Forwarded-For, x-forwarded-proto\r\n";
    for (addresses, more, expected) in [
        ("TCP6 ::ffff:10.0.0.1 ::1", "", "192.0.2.1, 10.0.0.1"),
        ("TCP4 10.0.0.2 10.0.0.9", "", "10.0.0.2"),
        ("TCP4 10.0.0.2 10.0.0.9", named, "10.0.0.2"),
    ] {
        let mut client = proxy.connect().await;
        let request = format!(
            "PROXY {addresses} 1 80\r\nGET / HTTP/1.1\r\nhost: a\r\n{FOR}: {CLAIMED}\r\n{more}\
             X_Real_IP: forged\r\nx.forwarded.host: forged\r\n\r\n"
        );
        client.send(&request).await;
        assert_eq!(client.response().await.status, 200);
        let seen = backend.seen().pop().unwrap();
        assert_eq!(seen.header(FOR), [expected]);
        assert_eq!(seen.header("x-forwarded-proto"), ["http"]);
        assert!(!seen.head.contains("forged"), "{}", seen.head);
    }
}

#[tokio::test]
async fn a_host_of_another_server_name_gets_a_421() {
    let (ca, backend) = (Authority::new(), Backend::with_body("ok").await);
    let pair = ca.issue("all", &["a.test", "b.test"]).yaml();
    let listener = format!("tls: {{ certificates: [{pair}] }}\nsni_domains: [a.test, '*']");
    let yaml = with_settings(&config("", "", &[backend.address]), "", &listener);
    let proxy = TestProxy::start(&yaml).await;
    let mut client = connect(ca.client(None), proxy.address("edge"), "b.test").await;
    for (target, host, status) in [
        ("/", "A.test:443", 421),
        ("https://a.test/", "b.test", 421),
        ("/", "c.test", 200),
    ] {
        client
            .send(&format!("GET {target} HTTP/1.1\r\nhost: {host}\r\n\r\n"))
            .await;
        assert_eq!(client.response().await.status, status, "{target} {host}");
    }
}
