//! A raw HTTP client, with one connection for each request.

use std::fmt::Debug;
use std::str::FromStr;
use std::time::Duration;

use model::KEY_POLICY_PREFIX;
use serde_json::Value;
use store_sim::until;
use telemetry::Registry;
use tls::ClientStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::harness::{self, Node};

/// In virtual time, and far below the `wait` of a request that must end early.
const TIMEOUT: Duration = Duration::from_secs(100);

pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) body: Vec<u8>,
    head: String,
}

impl Reply {
    /// Also checks that an error has its remedy.
    #[track_caller]
    pub(super) fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", self.body.escape_ascii());
        if status >= 400 {
            assert!(self.json()["error"].is_string() && self.json()["remedy"].is_string());
        }
        self
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.head.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    pub(super) fn text(&self) -> &str {
        str::from_utf8(&self.body).unwrap()
    }

    #[track_caller]
    pub(super) fn json(&self) -> Value {
        assert_eq!(self.header("content-type"), Some("application/json"));
        serde_json::from_slice(&self.body).unwrap()
    }

    pub(super) fn tag(&self) -> &str {
        self.header("etag").expect("an ETag")
    }

    pub(super) fn if_match(&self) -> String {
        format!("if-match: {}", self.tag())
    }

    pub(super) fn if_none_match(&self) -> String {
        format!("if-none-match: {}", self.tag())
    }
}

/// A request that has been sent.
pub(super) struct Pending(ClientStream);

impl Pending {
    /// `line` is `METHOD KEY?QUERY`.
    async fn start(node: &Node, line: &str, headers: &str, body: &[u8]) -> Self {
        let (method, key) = line.split_once(' ').unwrap();
        let (length, host) = (format!("content-length: {}", body.len()), node.client);
        let host = (!headers.contains("host:")).then(|| format!("host: {host}"));
        let first = format!("{method} /v1/keys/{key} HTTP/1.1");
        let lines = [&first, &host.unwrap_or_default(), headers, &length];
        let lines = Vec::from_iter(lines.into_iter().filter(|it| !it.is_empty()));
        let head = lines.join("\r\n") + "\r\nconnection: close\r\n\r\n";
        let mut stream = node.connect().await.unwrap();
        let request = [head.as_bytes(), body].concat();
        stream.write_all(&request).await.unwrap();
        Self(stream)
    }

    pub(super) async fn reply(mut self) -> Reply {
        let mut all = Vec::new();
        let read = timeout(TIMEOUT, self.0.read_to_end(&mut all)).await;
        read.expect("a response in time").unwrap();
        let end = all.windows(4).position(|it| it == b"\r\n\r\n").unwrap();
        let head = String::from_utf8(all[..end].to_vec()).unwrap();
        Reply {
            status: head.split(' ').nth(1).unwrap().parse().unwrap(),
            body: all.split_off(end + 4),
            head,
        }
    }
}

pub(super) async fn send(node: &Node, line: &str, headers: &str, body: &[u8]) -> Reply {
    Pending::start(node, line, headers, body)
        .await
        .reply()
        .await
}

pub(super) async fn get(node: &Node, key: &str, headers: &str) -> Reply {
    send(node, &format!("GET {key}"), headers, b"").await
}

pub(super) async fn put(node: &Node, key: &str, headers: &str, value: &str) -> Reply {
    send(node, &format!("PUT {key}"), headers, value.as_bytes()).await
}

/// Reads `key`, and returns once a second request waits for its change.
pub(super) async fn wait(node: &Node, key: &str, headers: &str) -> Pending {
    let known = get(node, key, headers).await.if_none_match();
    let headers = format!("{known}\r\n{headers}");
    let (line, before) = (format!("GET {key}"), waiters(node));
    let pending = Pending::start(node, &line, headers.trim_end(), b"").await;
    until("a wait", async || (waiters(node) > before).then_some(())).await;
    pending
}

pub(super) fn waiters(node: &Node) -> usize {
    metric(node, "etcd_debugging_mvcc_watcher_total")
}

/// The value of the series that starts with `name`.
pub(super) fn metric<T: FromStr<Err: Debug>>(node: &Node, name: &str) -> T {
    let (mut registry, mut page) = (Registry::default(), String::new());
    node.server.register(&mut registry);
    prometheus_client::encoding::text::encode(&mut page, &registry).unwrap();
    let line = page.lines().find(|it| it.starts_with(name)).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

pub(super) async fn set_policy(node: &Node, policy: Value) {
    let request = harness::put(&format!("{KEY_POLICY_PREFIX}shop"), &policy.to_string());
    node.kv().put(request).await.unwrap();
}
