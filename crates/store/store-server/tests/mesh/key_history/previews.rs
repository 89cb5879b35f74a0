//! A preview predicts a commit's refusal, writes nothing, and reveals only readable keys.

use model::reason::Reason;
use serde_json::json;
use store_api::keyspb::{CheckResponse, CommitRequest, Write};
use store_api::verdict::reason_code;
use store_server::Limits;

use super::session::Session;
use crate::auth::{assert_denied, enable_auth};
use crate::harness::Mesh;

fn create(key: &str, value: &str) -> Write {
    Write {
        key: key.to_owned().into(),
        value: Some(value.to_owned().into()),
        mod_revision: 0,
    }
}

fn request(writes: impl Into<Vec<Write>>) -> CommitRequest {
    CommitRequest {
        writes: writes.into(),
        ..Default::default()
    }
}

#[test]
fn a_preview_returns_the_error_of_the_commit_and_writes_nothing() {
    store_sim::test(async {
        let limits = Limits {
            request_bytes: 2_000,
            ..Limits::default()
        };
        let mesh = Mesh::form_with(2, limits).await;
        let session = Session::anonymous(mesh.node(mesh.follower().await));
        let policy = json!({ "prefix": "shop/a", "format": "json", "max_size": 100 });
        session.set_policy(policy).await;
        let long = "1".repeat(60);
        let delete = Write {
            value: None,
            mod_revision: session.put("shop/a0", &long).await,
            ..create("shop/a0", "")
        };
        let too_many = Vec::from_iter((0..=10_000).map(|it| create(&format!("k{it}"), "")));
        for (writes, part) in [
            (vec![create("shop/ab", "{")], "start with `shop/a`"),
            (vec![create("shop/a1", &long)], "limits `shop/a`"),
            (vec![create("/skein/new", "1")], "reserved"),
            (vec![create("", "1")], "key is not provided"),
            (vec![create("k", "1"), create("k", "2")], "duplicate"),
            (vec![create("k", &"1".repeat(2_000))], "one put"),
            (too_many, "10,000 keys"),
            (vec![delete, create("shop/a1", &long)], ""),
            (vec![create("shop/b", "{")], ""),
        ] {
            let revision = session.usage().await.revision;
            let preview = session.preview(request(writes.clone())).await.unwrap();
            assert_eq!(session.usage().await.revision, revision);
            assert!(preview.refusal.contains(part), "{preview:?}");
            assert_eq!(preview.refusal.is_empty(), part.is_empty(), "{preview:?}");
            assert!(preview.unchecked_sizes.is_empty() && !preview.is_denied);
            let error = session.commit(request(writes)).await.err();
            assert_eq!(
                preview.refusal,
                error.as_ref().map_or("", |it| it.message())
            );
            // The commit was forwarded to the leader.
            assert_eq!(preview.reason, error.as_ref().map_or("", reason_code));
            if part.contains("shop/a") {
                assert_eq!(preview.reason, "key-policy");
                // 0.6 has only the text.
                assert_eq!(
                    Reason::decode("", &preview.refusal),
                    Some(Reason::KeyPolicy)
                );
            }
        }
    });
}

#[test]
fn a_reader_can_preview_but_learns_nothing_about_other_keys() {
    store_sim::test(async {
        let mesh = Mesh::form(2).await;
        let node = mesh.node(mesh.follower().await);
        let (root, ann) = enable_auth(node).await;
        let (root, ann) = (Session::new(node, &root), Session::new(node, &ann));
        let policy = |prefix| json!({ "prefix": prefix, "format": "json", "max_size": 50 });
        let preview = async |key, value| ann.preview(request([create(key, value)])).await;
        let long = "1".repeat(40);

        root.set_policy(policy("r")).await;
        let unchecked = CheckResponse {
            refusal: String::new(),
            reason: String::new(),
            unchecked_sizes: vec!["shop".to_owned()],
            is_denied: true,
        };
        assert_eq!(preview("r/a", &long).await.unwrap(), unchecked);
        root.put("rival", &long).await;
        assert_eq!(preview("r/a", &long).await.unwrap(), unchecked);
        assert!(preview("r/a", "{").await.unwrap().refusal.contains("`r/a`"));
        let anonymous = Session::anonymous(node);
        assert!(anonymous.preview(request([])).await.is_err());
        for key in ["rival", "w/a", "/skein/new"] {
            assert_denied(preview(key, "{").await);
        }

        root.set_policy(policy("r/")).await;
        let checked = CheckResponse {
            is_denied: true,
            ..CheckResponse::default()
        };
        assert_eq!(preview("r/a", &long).await.unwrap(), checked);
        assert_denied(ann.commit(request([create("r/a", &long)])).await);
        root.put("r/b", &long).await;
        let refusal = preview("r/a", &long).await.unwrap().refusal;
        assert!(refusal.contains("limits `r/`"), "{refusal}");
    });
}
