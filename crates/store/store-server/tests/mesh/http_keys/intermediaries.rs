//! What HTTP libraries and proxies do to a request.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use store_api::etcdserverpb::AuthUserChangePasswordRequest;

use super::client::{get, put, send};
use crate::auth::{auth, enable_auth, with_token};
use crate::harness::Mesh;

const FORCE: &str = "skein-force: true";

fn basic(credentials: &[u8]) -> String {
    format!("authorization: Basic {}", STANDARD.encode(credentials))
}

#[test]
fn a_compressed_or_partial_body_is_refused() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let identity = "content-encoding: identity";
        put(node, "k", identity, "0123456789").await.expect(204);
        let refused = put(node, "k", "content-encoding: gzip", "x").await;
        assert_eq!(
            refused.expect(415).header("accept-encoding"),
            Some("identity")
        );
        let range = "content-range: bytes 6-9/10";
        put(node, "k", range, "6789").await.expect(400);
        put(node, "k", "skein-force: false", "x").await.expect(400);
        assert_eq!(get(node, "k", "").await.text(), "0123456789");
    });
}

#[test]
fn a_tag_that_a_proxy_has_made_weak_matches_only_its_own_write() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let weak = format!("if-match: W/{}", put(node, "k", "", "1").await.tag());
        put(node, "k", &weak, "1").await.expect(204);
        put(node, "k", &weak, "2").await.expect(412);
    });
}

#[test]
fn a_key_that_has_lost_its_leading_slash_is_refused() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let node = mesh.node(0);
        put(node, "/shop/w", "", "1").await.expect(204);
        for line in [
            "GET shop/",
            "GET shop/w",
            "PUT shop/x",
            "DELETE shop/w",
            "PUT %252Fshop/w",
        ] {
            let refused = send(node, line, "", b"").await.expect(400);
            assert!(refused.text().contains("`/shop/` exists"), "{line}");
        }
        assert_eq!(get(node, "%2Fshop/w", "").await.text(), "1");
        get(node, "shopping/", "").await.expect(200);
        get(node, "shop/", FORCE).await.expect(200);

        put(node, "shop/x", FORCE, "2").await.expect(204);
        put(mesh.node(1), "shop/y", "", "3").await.expect(204);
        get(mesh.node(2), "shop/w", "").await.expect(404);
    });
}

#[test]
fn a_denial_names_the_user_and_the_key_but_reveals_no_other() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let node = mesh.node(mesh.follower().await);
        put(node, "/b/secret", "", "1").await.expect(204);
        enable_auth(node).await;
        let ann = basic(b"ann:secret of ann");
        let read = get(node, "skein/keys/", &ann).await.expect(403);
        assert!(read.text().contains("`ann` may not read `skein/keys/`"));
        let write = put(node, "r/k", &ann, "1").await.expect(403);
        assert!(write.text().contains("`ann` may not write `r/k`"));
        assert_eq!(write.header("skein-proposed"), Some("no"));
        get(node, "b/", &ann).await.expect(200);
    });
}

#[test]
fn a_password_works_in_utf8_and_in_latin1() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let (root, _) = enable_auth(node).await;
        let change = AuthUserChangePasswordRequest {
            name: "ann".into(),
            password: "bär".into(),
            ..Default::default()
        };
        let mut client = auth(node);
        let changed = client.user_change_password(with_token(&root, change));
        changed.await.unwrap();
        for credentials in ["ann:bär".as_bytes(), b"ann:b\xe4r"] {
            get(node, "b/", &basic(credentials)).await.expect(200);
        }
        let refused = get(node, "b/", &basic(b"ann:b\xf6r")).await.expect(401);
        let challenge = refused.header("www-authenticate").unwrap();
        assert!(challenge.ends_with("charset=\"UTF-8\""));
    });
}
