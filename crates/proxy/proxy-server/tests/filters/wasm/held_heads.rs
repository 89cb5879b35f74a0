//! A plugin that pauses the headers until it has seen the body.

use tokio::net::TcpSocket;

use super::{post, start_module};
use crate::support::{Gateway, Protocol, Server, body, with_host};

/// In both directions, it moves the first byte of the body to the header `first`. It rejects a body that
/// starts with `!`, and reports the response flag `UF` in the header `flags`.
const MOVER: &str = r#"(module
    (import "env" "proxy_get_buffer_bytes" (func $get (param i32 i32 i32 i32 i32) (result i32)))
    (import "env" "proxy_set_buffer_bytes" (func $set (param i32 i32 i32 i32 i32) (result i32)))
    (import "env" "proxy_add_header_map_value" (func $add (param i32 i32 i32 i32 i32) (result i32)))
    (import "env" "proxy_remove_header_map_value" (func $remove (param i32 i32 i32) (result i32)))
    (import "env" "proxy_get_property" (func $property (param i32 i32 i32 i32) (result i32)))
    (import "env" "proxy_close_stream" (func $close (param i32) (result i32)))
    (memory (export "memory") 1)
    (data (i32.const 10) "first")
    (data (i32.const 20) "content-length")
    (data (i32.const 40) "response\00flags")
    (func (export "proxy_abi_version_0_2_1"))
    (func (export "malloc") (param i32) (result i32) (i32.const 100))
    (func $move (param $body i32) (param $map i32) (param $is_last i32) (result i32)
        (if (i32.eqz (local.get $is_last)) (then (return (i32.const 1))))
        (drop (call $get (local.get $body) (i32.const 0) (i32.const 1) (i32.const 0) (i32.const 4)))
        (if (i32.eq (i32.load8_u (i32.const 100)) (i32.const 33))
            (then (drop (call $close (i32.const 0))) (return (i32.const 1))))
        (drop (call $add (local.get $map) (i32.const 10) (i32.const 5) (i32.const 100) (i32.const 1)))
        (drop (call $remove (local.get $map) (i32.const 20) (i32.const 14)))
        (call $set (local.get $body) (i32.const 0) (i32.const 1) (i32.const 0) (i32.const 0)))
    (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
        (i32.eqz (local.get 2)))
    (func (export "proxy_on_response_headers") (param i32 i32 i32) (result i32)
        (drop (call $property (i32.const 40) (i32.const 14) (i32.const 0) (i32.const 4)))
        (if (i32.and (i32.load (i32.const 100)) (i32.const 32)) (then
            (drop (call $add (i32.const 2) (i32.const 49) (i32.const 5) (i32.const 0) (i32.const 0)))))
        (i32.eqz (local.get 2)))
    (func (export "proxy_on_request_body") (param i32 i32 i32) (result i32)
        (call $move (i32.const 0) (i32.const 0) (local.get 2)))
    (func (export "proxy_on_response_body") (param i32 i32 i32) (result i32)
        (call $move (i32.const 1) (i32.const 2) (local.get 2))))"#;

/// Two of these plugins, in front of an upstream that echoes the body. The socket refuses connections.
async fn start() -> (Gateway, TcpSocket) {
    let down = TcpSocket::new_v4().unwrap();
    down.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let yaml = with_host(
        "filters:
  - { name: a, wasm: { plugin: showcase, pause_headers_only: true } }
  - { name: b, wasm: { plugin: showcase, pause_headers_only: true } }
routes:
  - { match: { path_prefix: /local }, respond: { status: 200, body: xyz } }
  - { match: { path_prefix: /down }, to: down }
  - { to: api }
---
{ kind: Cluster, name: down, endpoints: ['DOWN'] }",
    );
    let echo = Server::start(async |request| http::Response::new(body(request.into_body()))).await;
    let yaml = yaml.replace("DOWN", &down.local_addr().unwrap().to_string());
    let module = wat::parse_str(MOVER).unwrap();
    (start_module(&module, echo, &yaml).await, down)
}

#[tokio::test]
async fn each_plugin_edits_the_headers_after_it_has_seen_the_output_of_the_previous_one() {
    let (gateway, _down) = start().await;
    for protocol in [Protocol::Http1, Protocol::Http2] {
        for rest in [String::new(), "x".repeat(300_000)] {
            let response = gateway
                .send(protocol, post("/", &format!("abcd{rest}")))
                .await;
            assert_eq!(gateway.upstream.last_header("first"), ["a", "b"]);
            assert_eq!(
                Vec::from_iter(response.headers.get_all("first")),
                ["c", "d"]
            );
            assert!(response.body == rest && !response.headers.contains_key("flags"));
        }
    }
}

#[tokio::test]
async fn nothing_is_sent_of_a_message_whose_body_is_rejected() {
    let (gateway, _down) = start().await;
    for (text, forwarded) in [("a!", 0), ("ab!", 1)] {
        let response = gateway.send(Protocol::Http1, post("/", text)).await;
        assert_eq!(response.status, 503);
        assert_eq!(gateway.upstream.requests().len(), forwarded);
    }
}

#[tokio::test]
async fn local_reply_is_held_too_and_has_its_response_flags() {
    let (gateway, _down) = start().await;
    let response = gateway.send(Protocol::Http1, post("/local", "abc")).await;
    assert_eq!(
        (response.header("first"), &response.body[..]),
        ("x", &b"z"[..])
    );
    let response = gateway.get(Protocol::Http1, "/down", &[]).await;
    assert!(response.headers.contains_key("flags"));
}
