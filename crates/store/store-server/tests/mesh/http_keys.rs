//! Keys over plain HTTP: reads, writes, documents and errors.

mod access;
mod client;
mod documents;
mod intermediaries;
mod waiting;

use key_document::{Encoding, Refusal, Shape, Source, flatten};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use serde_json::{Map, Value, json};
use store_api::etcdserverpb::lease_client::LeaseClient;
use store_api::etcdserverpb::{LeaseGrantRequest, PutRequest};
use store_api::write_id::WriteId;
use store_sim::until;

use self::client::{get, put, send, set_policy};
use crate::harness::{self, Mesh};

#[test]
fn a_key_is_written_and_read_on_any_node() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let (one, other) = (mesh.node(0), mesh.node(1));
        let written = put(one, "shop/page", "", "<html>").await.expect(204);
        let read = get(other, "shop/page", "").await.expect(200);
        assert_eq!((read.text(), read.tag()), ("<html>", written.tag()));
        assert_eq!(
            read.header("content-type"),
            Some("text/plain; charset=utf-8")
        );
        assert_eq!(read.header("x-content-type-options"), Some("nosniff"));
        assert_eq!(read.header("skein-stale"), None);
        let head = send(other, "HEAD shop/page", "", b"").await.expect(200);
        assert_eq!(
            (head.text(), head.header("content-length")),
            ("", Some("6"))
        );
        get(one, "shop/page", &read.if_none_match())
            .await
            .expect(304);

        send(one, "PUT %2Fa//../b%20+%ff", "", b"\xff\0")
            .await
            .expect(204);
        let read = get(one, "/a//../b%20+%FF", "").await.expect(200);
        assert_eq!(read.body, b"\xff\0");
        assert_eq!(
            read.header("content-type"),
            Some("application/octet-stream")
        );
        assert!(one.store.image().get(b"/a//../b +\xff").is_some());

        send(other, "DELETE shop/page", "", b"").await.expect(204);
        get(one, "shop/page", "").await.expect(404);
        assert_eq!(get(one, "shop/", "").await.json(), json!({}));
    });
}

#[test]
fn a_condition_notices_every_write() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let node = mesh.node(mesh.follower().await);
        let missing = get(node, "k", "").await;
        put(node, "k", "if-match: *", "0").await.expect(412);
        let first = put(node, "k", "if-none-match: *", "1").await.expect(204);
        put(node, "k", "if-none-match: *", "0").await.expect(412);
        put(node, "k", &missing.if_match(), "0").await.expect(412);
        let second = put(node, "k", &first.if_match(), "1").await.expect(204);
        put(node, "k", &first.if_match(), "0").await.expect(412);
        send(node, "DELETE k", &first.if_match(), b"")
            .await
            .expect(412);
        assert_eq!(get(node, "k", "").await.text(), "1");

        let condition = second.if_match();
        let racing = mesh.running().map(|node| put(node, "k", &condition, "2"));
        let replies = futures_util::future::join_all(racing).await;
        let mut statuses = Vec::from_iter(replies.iter().map(|it| it.status));
        statuses.sort_unstable();
        assert_eq!(statuses, [204, 412, 412]);
        send(node, "DELETE k", "if-match: *", b"").await.expect(204);
    });
}

#[test]
fn a_tag_differs_between_histories_that_share_a_revision() {
    let tags_of = |seed, value| {
        store_sim::run(seed, async {
            let mesh = Mesh::form(1).await;
            let key = put(mesh.node(0), "a/k", "", value).await;
            let prefix = get(mesh.node(0), "a/", "").await;
            let revision = mesh.node(0).store.image().revision();
            (revision, key.tag().to_owned(), prefix.tag().to_owned())
        })
    };
    store_sim::with_seed(|seed| {
        let ((revision, key, prefix), other) = (tags_of(seed, "1"), tags_of(seed, "2"));
        assert!(revision == other.0 && key != other.1 && prefix != other.2);
    });
}

#[test]
fn a_repeated_write_id_gets_the_first_response() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let node = mesh.node(0);
        let position = until("write ids", async || node.store.write_position()).await;
        let id = |nonce, settles| {
            let id = WriteId {
                position,
                nonce,
                settles,
            };
            format!("skein-write-id: {id}")
        };
        let matching = put(node, "k", "", "0").await.if_match();
        let update = |settles| format!("{matching}\r\n{}", id(1, settles));
        let create = |settles| format!("if-none-match: *\r\n{}", id(2, settles));
        let first = put(node, "k", &update(false), "1").await.expect(204);
        put(node, "k", &create(false), "2").await.expect(412);
        send(node, "DELETE k", "", b"").await.expect(204);
        for (node, settles) in mesh.running().zip([false, true, false]) {
            let again = put(node, "k", &update(settles), "1").await.expect(204);
            assert_eq!(again.tag(), first.tag());
            put(node, "k", &create(settles), "2").await.expect(412);
        }
        for settles in [true, false] {
            let cancelled = put(node, "k", &id(3, settles), "3").await.expect(409);
            assert_eq!(cancelled.header("skein-write-cancelled"), Some("true"));
        }
        get(node, "k", "").await.expect(404);
    });
}

#[test]
fn a_mistaken_request_changes_nothing() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        put(node, "a/k", "", "1").await.expect(204);
        set_policy(
            node,
            json!({ "prefix": "a/", "format": "json", "max_size": 64 }),
        )
        .await;
        let revision = node.store.image().revision();
        for (line, headers, status) in [
            ("DELETE a/", "", 405),
            ("DELETE a%2F", "", 405),
            ("DELETE ", "", 405),
            ("PUT a/", "", 405),
            ("POST a/k", "", 405),
            ("DELETE a/k?recurse", "", 400),
            ("DELETE a/k%", "", 400),
            ("DELETE a/k", "if-match: ", 400),
            ("DELETE a/k", "if-match: unquoted", 400),
            ("DELETE a/k", "if-none-match: \"a\"", 400),
            ("DELETE a/k", "skein-write-id: x", 400),
            ("GET a/k", "if-match: *", 400),
            ("GET a/k?wait=60", "", 400),
            ("GET a/k?wait=1s&wait=2s", "", 400),
            ("GET a/k?stale", "", 400),
            ("GET a/k?values=yaml", "", 400),
            ("GET a/k?index=1", "", 400),
        ] {
            let refused = send(node, line, headers, b"2").await.expect(status);
            assert_eq!(refused.header("skein-proposed"), Some("no"), "{line}");
        }
        put(node, "a/k", "", "not JSON").await.expect(400);
        put(node, "a/k", "", &"1".repeat(100)).await.expect(507);
        put(node, "b", "", &"1".repeat(2 << 20)).await.expect(413);
        put(node, "/skein/config/x", "", "bad").await.expect(400);
        assert_eq!(node.store.image().revision(), revision);
    });
}

#[test]
fn a_prefix_is_a_document_without_its_locks() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        put(node, "shop/db/host", "", "db1").await;
        put(node, "shop/workers", "", "4").await;
        put(node, "shop0", "", "outside").await;
        let before = get(node, "shop/", "").await.expect(200);
        let expected = json!({ "db": { "host": "db1" }, "workers": "4" });
        assert_eq!(before.json(), expected);

        let mut leases = LeaseClient::new(node.channel());
        let grant = LeaseGrantRequest { id: 0xab, ttl: 600 };
        leases.lease_grant(grant).await.unwrap();
        let lock = PutRequest {
            lease: 0xab,
            ..harness::put("shop/job/ab", "")
        };
        node.kv().put(lock).await.unwrap();
        get(node, "shop/", &before.if_none_match())
            .await
            .expect(304);

        let refused = get(node, "shop/?values=json", "").await.expect(422);
        assert!(refused.text().contains("shop/db/host") && !refused.text().contains("db1"));
        get(node, "shop/db/host?values=json", "").await.expect(422);
        assert_eq!(get(node, "shop/workers?values=json", "").await.json(), 4);
        put(node, "shop/db", "", "beside").await;
        assert!(
            get(node, "shop/", "")
                .await
                .expect(422)
                .text()
                .contains("shop/db")
        );
        send(node, "PUT binary/k", "", b"\xff").await;
        get(node, "binary/", "").await.expect(422);
    });
}

fn random_text(rng: &mut impl Rng) -> String {
    let characters = Vec::from_iter("ab4.-% +?#\"\\\n\0é😀".chars());
    let count = rng.random_range(1..4);
    (0..count)
        .map(|_| characters[rng.random_range(0..characters.len())])
        .collect()
}

fn random_value(rng: &mut impl Rng, depth: u32) -> Value {
    match rng.random_range(0..if depth == 0 { 6 } else { 9 }) {
        0 => Value::Null,
        1 => rng.random::<bool>().into(),
        2 => rng.random::<i64>().into(),
        3 => rng.random::<u8>().to_string().into(),
        4 => random_text(rng).into(),
        5 => json!({}),
        6 => json!([random_value(rng, depth - 1), 0.5]),
        _ => random_map(rng, depth - 1).into(),
    }
}

fn random_map(rng: &mut impl Rng, depth: u32) -> Map<String, Value> {
    (0..rng.random_range(1..5))
        .map(|_| (random_text(rng), random_value(rng, depth)))
        .collect()
}

/// A node of a document, for [`key_document::flatten`], with the text of every scalar.
enum Node {
    Quoted(String),
    Plain(String),
    List(Vec<Self>),
    Map(Vec<(String, Self)>),
}

impl From<&Value> for Node {
    fn from(value: &Value) -> Self {
        match value {
            Value::String(text) => Self::Quoted(text.clone()),
            Value::Array(items) => Self::List(items.iter().map(Self::from).collect()),
            Value::Object(map) => {
                Self::Map(map.iter().map(|(k, v)| (k.clone(), v.into())).collect())
            }
            scalar => Self::Plain(scalar.to_string()),
        }
    }
}

impl<'a> Source<'a> for &'a Node {
    fn shape(self) -> Shape<'a, Self> {
        match self {
            Node::Quoted(text) => Shape::Quoted(text),
            Node::Plain(text) => Shape::Plain(text),
            Node::List(items) => Shape::List(items.iter().collect()),
            Node::Map(map) => Shape::Map(map.iter().map(|(k, v)| (k.as_str(), v)).collect()),
        }
    }
}

#[test]
fn random_documents_come_back_unchanged() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        for seed in 0..40 {
            let document = Value::from(random_map(&mut SmallRng::seed_from_u64(seed), 3));
            let (root, prefix, mut keys) = (Node::from(&document), format!("{seed}/"), Vec::new());
            let Shape::Map(entries) = root.shape() else {
                panic!("a document is a map");
            };
            let mut add = |_, key, value| {
                keys.push((key, value));
                Ok::<_, Refusal<&Node>>(())
            };
            assert!(flatten(entries, prefix.as_bytes(), Encoding::Json, &mut add).is_ok());
            for (key, value) in keys {
                let path = percent_encode(&key, NON_ALPHANUMERIC).to_string();
                put(mesh.node(0), &path, "", &value).await.expect(204);
            }
            let read = get(mesh.node(0), &format!("{prefix}?values=json"), "").await;
            assert_eq!(read.json(), document, "seed {seed}");
        }
    });
}
