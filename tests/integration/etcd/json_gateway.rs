//! The JSON gateway and HTTP pages of the client port, as used by curl and clients without gRPC.

use std::io::{BufRead, BufReader, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{self, Mesh, Node, Response, WAIT_TIMEOUT, real_timeouts, until};

fn post(node: &Node, path: &str, body: &Value) -> Response {
    let body = body.to_string();
    let request = format!(
        "POST {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    harness::request(node.address(2379), &request).expect("a response")
}

fn json_body(response: &Response) -> Value {
    serde_json::from_str(&response.body)
        .unwrap_or_else(|error| panic!("{error} in {:?}", response.body))
}

/// Returns any follower.
fn follower(mesh: &Mesh) -> &Node {
    let status = mesh.nodes[0].status().expect("a status");
    let nodes = status["nodes"].as_array().expect("nodes");
    let follows = |node: &&Node| {
        let mut nodes = nodes.iter();
        nodes.any(|item| item["name"] == node.name.as_str() && item["role"] == "follower")
    };
    mesh.nodes.iter().find(follows).expect("a follower")
}

#[test]
fn a_follower_serves_keys_and_watches_in_json() {
    let mesh = Mesh::start(3);
    let node = follower(&mesh);
    let mut watching = TcpStream::connect(node.address(2379)).expect("connected");
    watching
        .set_read_timeout(Some(Duration::from_secs(30)))
        .expect("set");
    let create = r#"{"create_request":{"key":"Zm9v","progress_notify":true}}"#;
    // Send byte by byte: the port distinguishes HTTP/1 from gRPC by the first bytes.
    let head = format!(
        "POST /v3/watch HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n",
        create.len()
    );
    for byte in head.as_bytes() {
        watching.write_all(&[*byte]).expect("sent");
    }
    watching.write_all(create.as_bytes()).expect("sent");
    let mut lines = BufReader::new(watching).lines();
    let mut line = || {
        let mut json = lines.by_ref().map(|line| line.expect("a line"));
        let line = json
            .find(|line| line.starts_with('{'))
            .expect("a line of JSON");
        serde_json::from_str::<Value>(&line).expect("JSON")
    };
    assert_eq!(line()["result"]["created"], true);

    let put = post(
        node,
        "/v3/kv/put",
        &json!({ "key": "Zm9v", "value": "YmFy" }),
    );
    assert_eq!(put.status, 200, "{}", put.body);
    let event = &line()["result"]["events"][0];
    assert_eq!(
        (&event["kv"]["value"], &event["kv"]["mod_revision"]),
        (&json!("YmFy"), &json_body(&put)["header"]["revision"])
    );
    for node in &mesh.nodes {
        let found = json_body(&post(node, "/v3/kv/range", &json!({ "key": "Zm9v" })));
        assert_eq!(found["kvs"][0]["value"], "YmFy", "at {}", node.name);
    }
    let key = json!({ "key": "Zm9v" });
    let txn = json!({
        "compare": [{ "key": "Zm9v", "target": "VALUE", "result": "EQUAL", "value": "YmFy" }],
        "success": [{ "request_delete_range": key }],
    });
    let done = json_body(&post(node, "/v3/kv/txn", &txn));
    assert_eq!(
        done["responses"][0]["response_delete_range"]["deleted"],
        "1"
    );
    assert_eq!(line()["result"]["events"][0]["type"], "DELETE");
    let revision = done["header"]["revision"].clone();
    let compacted = post(node, "/v3/kv/compaction", &json!({ "revision": revision }));
    assert_eq!(compacted.status, 200, "{}", compacted.body);
    let past = post(
        node,
        "/v3/kv/range",
        &json!({ "key": "Zm9v", "revision": "1" }),
    );
    let text = "etcdserver: mvcc: required revision has been compacted";
    assert_eq!(past.status, 400);
    assert_eq!(
        json_body(&past),
        json!({ "error": text, "code": 11, "message": text })
    );

    let refused = json!({ "key": "L3NrZWluL2NvbmZpZy94", "value": "eA==" });
    let refused = post(node, "/v3/kv/put", &refused);
    assert_eq!(refused.status, 400);
    let text = json_body(&refused)["message"].to_string();
    assert!(text.contains("skein: config refused"), "{text}");
}

/// Returns when the node has closed the connection too, which it may do with a reset.
fn send_and_close(node: &Node, bytes: &[u8]) {
    let mut stream = TcpStream::connect(node.address(2379)).expect("connected");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("set");
    stream.write_all(bytes).expect("sent");
    let _ = stream.shutdown(Shutdown::Write);
    let _ = std::io::copy(&mut stream, &mut std::io::sink());
}

#[test]
fn serves_health_and_metrics_and_survives_garbage() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    for node in &mesh.nodes {
        let metrics = harness::get(node.address(2379), "x", "/metrics").expect("metrics");
        assert!(
            metrics.body.contains("skein_raft_has_quorum 1"),
            "{}",
            metrics.body
        );
        // What etcdctl's `check datascale` and dashboards read.
        assert!(metrics.body.contains("\nprocess_resident_memory_bytes "));
        assert!(metrics.body.ends_with("# EOF\n"));
        let kind = metrics.header("content-type").expect("a content type");
        assert!(kind.starts_with("text/plain; version=0.0.4"), "{kind}");
        let ready = harness::get(node.address(2379), "x", "/readyz").expect("readiness");
        assert_eq!((ready.status, ready.body.as_str()), (200, "ok\n"));
    }
    for garbage in [
        &b"\x16\x03\x01\x00\xff no tls here"[..],
        b"\r\n\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nno",
    ] {
        send_and_close(&mesh.nodes[0], garbage);
    }
    mesh.nodes[0].skein(&["put", "a", "1"]).ok();
    let [_, second, third] = &mut mesh.nodes[..] else {
        panic!("three nodes");
    };
    second.kill();
    third.kill();
    until("the remaining node reports that it has no leader", || {
        let health = harness::get(mesh.nodes[0].address(2379), "x", "/health");
        health.is_ok_and(|health| health.status == 503 && json_body(&health)["health"] == "false")
    });
    let alive = harness::get(mesh.nodes[0].address(2379), "x", "/livez").expect("liveness");
    assert_eq!(alive.status, 200);
}
