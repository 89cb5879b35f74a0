//! The `wasm` filter, with the example plugin that the real Rust SDK builds.

mod held_heads;

use std::io;
use std::sync::Arc;

use proxy_server::ProxyOptions;
use proxy_wasm::ModuleSource;
use sha2::{Digest as _, Sha256};
use testkit::eventually;

use crate::support::{Gateway, PROTOCOLS, Protocol, Server, body, guide_example, with_filters};

const SHOWCASE: &[u8] =
    include_bytes!("../../../../../config-examples/plugins/showcase/showcase.wasm");
const GUIDE: &str = include_str!("../../../../../docs/traffic/plugins.md");

struct OneModule(Vec<u8>);

impl ModuleSource for OneModule {
    fn load(&self, _: &str) -> io::Result<Vec<u8>> {
        Ok(self.0.clone())
    }
}

/// Applies `yaml` and the Plugin that `skein plugin add` would write.
async fn start(upstream: Server, yaml: &str) -> Gateway {
    start_module(SHOWCASE, upstream, yaml).await
}

async fn start_module(module: &[u8], upstream: Server, yaml: &str) -> Gateway {
    let options = ProxyOptions {
        modules: Arc::new(OneModule(module.to_vec())),
        ..ProxyOptions::default()
    };
    let (digest, size) = (
        data_encoding::HEXLOWER.encode(&Sha256::digest(module)),
        module.len(),
    );
    let plugin = format!("kind: Plugin\nname: showcase\nsha256: \"{digest}\"\nsize: {size}B");
    Gateway::start_with(options, upstream, &format!("{plugin}\n---\n{yaml}")).await
}

fn post(path: &str, text: &str) -> http::Request<crate::support::Body> {
    let request = http::Request::post(path).header("content-length", text.len());
    request.body(body(text.to_owned())).unwrap()
}

#[tokio::test]
async fn guide_example_edits_headers_replies_and_counts() {
    let gateway = start(Server::ok().await, guide_example(GUIDE)).await;
    for protocol in PROTOCOLS {
        let response = gateway.get(protocol, "/", &[]).await;
        response.assert_ok();
        assert_eq!(response.header("x-showcase"), "blue");

        let response = gateway.get(protocol, "/teapot", &[]).await;
        response.assert_rejected(protocol, 418, 2);
        assert_eq!(response.header("x-showcase"), "blue");
        let line = gateway.log_line(response.header("x-request-id")).await;
        assert_eq!(line["details"], "wasm: local_response");
    }
    for count in ["1\n", "2\n"] {
        assert_eq!(
            gateway.get(Protocol::Http1, "/count", &[]).await.body,
            count
        );
    }
    eventually("the results", || gateway.results("wasm", "replied") == 5).await;
    let metrics = gateway.proxy.metrics();
    assert!(
        metrics.contains("name=\"showcase_requests\"} 8"),
        "{metrics}"
    );
}

#[tokio::test]
async fn bodies_are_edited_with_and_without_their_length() {
    let echo = Server::start(async |request| http::Response::new(body(request.into_body()))).await;
    let gateway = start(echo, guide_example(GUIDE)).await;
    for protocol in [Protocol::Http1, Protocol::Http2] {
        let response = gateway.send(protocol, post("/upper", "hello")).await;
        assert_eq!(response.body, "HELLO");
        assert_eq!(response.header("content-length"), "5");
        assert_eq!(
            gateway.upstream.last_request().headers()["content-length"],
            "5"
        );

        let response = gateway.send(protocol, post("/redact", "a secret")).await;
        assert_eq!(response.body, "a [redacted]");
        assert_eq!(response.header("content-length"), "");
    }
}

#[tokio::test]
async fn http_call_authorizes_a_request() {
    let auth = Server::start(async |request| {
        let status = if request.headers()["x-token"] == "good" {
            200
        } else {
            401
        };
        http::Response::builder()
            .status(status)
            .body(body("ada"))
            .unwrap()
    })
    .await;
    let yaml = format!(
        "{}---\nkind: Cluster\nname: auth\nendpoints: [\"{}\"]",
        with_filters("[{ wasm: { plugin: showcase, config: tag=a auth_cluster=auth } }]"),
        auth.address()
    );
    let gateway = start(Server::ok().await, &yaml).await;
    for protocol in PROTOCOLS {
        let allowed = gateway
            .get(protocol, "/private", &[("x-token", "good")])
            .await;
        allowed.assert_ok();
        assert_eq!(gateway.upstream.last_request().headers()["x-user"], "ada");
        let denied = gateway
            .get(protocol, "/private", &[("x-token", "bad")])
            .await;
        denied.assert_rejected(protocol, 403, 7);
    }
}

/// A failed callback leaves the SDK's dispatcher borrowed, so only a rollback lets these pass.
#[tokio::test]
async fn request_that_runs_out_of_memory_fails_alone() {
    let auth = Server::start(async |_| http::Response::new(body(vec![b'a'; 3 << 20]))).await;
    let yaml = format!(
        "{}---\nkind: Cluster\nname: auth\nendpoints: [\"{}\"]",
        with_filters(
            "[{ wasm: { plugin: showcase, config: tag=a auth_cluster=auth, memory: 3MiB } }]"
        ),
        auth.address()
    );
    let gateway = start(Server::ok().await, &yaml).await;
    for protocol in PROTOCOLS {
        let (before, failed, after) = tokio::join!(
            gateway.get(protocol, "/", &[]),
            gateway.get(protocol, "/private", &[]),
            gateway.get(protocol, "/", &[]),
        );
        failed.assert_rejected(protocol, 503, 14);
        let line = gateway.log_line(failed.header("x-request-id")).await;
        assert_eq!(line["details"], "wasm: out_of_memory");
        for response in [before, after, gateway.get(protocol, "/", &[]).await] {
            response.assert_ok();
            assert_eq!(response.header("x-showcase"), "a");
        }
    }
}

#[tokio::test]
async fn request_that_loops_fails_alone() {
    let loops_on_a_body = r#"(module
        (memory (export "memory") 1)
        (func (export "proxy_abi_version_0_2_1"))
        (func (export "malloc") (param i32) (result i32) (i32.const 8))
        (func (export "proxy_on_request_body") (param i32 i32 i32) (result i32)
            (loop (br_if 0 (local.get 1))) (i32.const 0)))"#;
    let module = wat::parse_str(loops_on_a_body).unwrap();
    let yaml = with_filters("[{ wasm: { plugin: showcase, cpu_limit: 0.05s } }]");
    let gateway = start_module(&module, Server::ok().await, &yaml).await;
    for protocol in PROTOCOLS {
        let (before, failed, after) = tokio::join!(
            gateway.get(protocol, "/", &[]),
            gateway.send(protocol, post("/", "a")),
            gateway.get(protocol, "/", &[]),
        );
        failed.assert_rejected(protocol, 503, 14);
        let line = gateway.log_line(failed.header("x-request-id")).await;
        assert_eq!(line["details"], "wasm: out_of_fuel");
        for response in [before, after, gateway.get(protocol, "/", &[]).await] {
            response.assert_ok();
        }
    }
}

#[tokio::test]
async fn a_plugin_sees_the_path_that_was_routed() {
    let gateway = start(Server::ok().await, guide_example(GUIDE)).await;
    let response = gateway.get(Protocol::Http1, "/%74eapot", &[]).await;
    assert_eq!(response.status, 418);
}

#[tokio::test]
async fn namespaces_do_not_share_a_plugins_data() {
    let other = "---\n{ kind: VirtualHost, name: api, namespace: shop, domains: [shop.test], \
                 filters: [{ wasm: { plugin: default/showcase, config: tag=red } }], \
                 routes: [{ respond: { status: 200 } }] }";
    let gateway = start(
        Server::ok().await,
        &(guide_example(GUIDE).to_owned() + other),
    )
    .await;
    for host in ["api.example.com", "shop.test"] {
        let response = gateway
            .get(Protocol::Http1, "/count", &[("host", host)])
            .await;
        assert_eq!(response.body, "1\n", "{host}");
    }
}
