//! Watchers whose rights come and go.

use store_mvcc::{Access, AuthOp, PasswordHash, Permission, TokenKey};

use super::*;

const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const INVALID: &str = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";

impl Fixture {
    fn change(&mut self, op: AuthOp) {
        self.apply(Command::Auth(op));
    }

    /// A store in which `u` may read `a/` by one role and `b/` by another, and a session of `u`.
    fn guarded() -> (Self, Client) {
        let mut fixture = Self::new();
        let user = |name: &str| AuthOp::AddUser {
            name: name.to_owned(),
            hash: Some(PasswordHash("x".to_owned())),
        };
        fixture.change(user("root"));
        fixture.change(user("u"));
        fixture.change(grant("root", "root"));
        for role in ["a", "b"] {
            let name = role.to_owned();
            fixture.change(AuthOp::AddRole { name });
            fixture.change(AuthOp::GrantPermission {
                role: role.to_owned(),
                permission: Permission {
                    access: Access::Read,
                    range: KeyRange::prefix(format!("{role}/")),
                },
            });
            fixture.change(grant("u", role));
        }
        let key = TokenKey([1; 32]);
        fixture.change(AuthOp::Enable { key });
        let revision = fixture.machine.image().auth().revision();
        let name = "u".to_owned();
        let client = fixture.client_as(Caller::User { name, revision });
        (fixture, client)
    }
}

fn grant(user: &str, role: &str) -> AuthOp {
    AuthOp::GrantRole {
        user: user.to_owned(),
        role: role.to_owned(),
    }
}

fn revoke(role: &str) -> AuthOp {
    AuthOp::RevokeRole {
        user: "u".to_owned(),
        role: role.to_owned(),
    }
}

fn below(prefix: &'static str) -> WatchCreateRequest {
    let (key, range_end) = KeyRange::prefix(prefix).to_etcd();
    WatchCreateRequest {
        key,
        range_end,
        ..Default::default()
    }
}

#[tokio::test]
async fn what_may_not_be_read_is_not_watched() {
    let (fixture, mut client) = Fixture::guarded();
    for request in [key("c"), below("a"), everything(0), key("a0")] {
        let response = client.create(request).await;
        assert!(response.created && response.canceled && response.watch_id == -1);
        assert_eq!(response.cancel_reason, DENIED);
    }
    assert!(client.create(below("a/")).await.cancel_reason.is_empty());
    let mut anonymous = fixture.client_as(Caller::Anonymous);
    let response = anonymous.create(key("a/1")).await;
    assert_eq!(
        response.cancel_reason,
        "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
    );
}

#[tokio::test]
async fn a_watcher_that_loses_its_right_is_ended_and_gets_nothing_more() {
    let (mut fixture, mut client) = Fixture::guarded();
    let first = client.create(below("a/")).await.watch_id;
    let second = client.create(below("b/")).await.watch_id;
    fixture.put("a/1", "seen");
    let seen = client.next().await;
    assert_eq!((seen.watch_id, seen.events.len()), (first, 1));
    // Made and handed out before the right is gone, and not taken yet.
    fixture.put("a/2", "pending");
    fixture.published().await;
    fixture.change(revoke("a"));
    let ended = client.next().await;
    assert!(ended.canceled && ended.events.is_empty(), "{ended:?}");
    assert_eq!((ended.watch_id, &*ended.cancel_reason), (first, DENIED));
    fixture.put("a/3", "secret");
    fixture.put("b/1", "public");
    let other = client.next().await;
    assert_eq!((other.watch_id, other.events.len()), (second, 1));
    assert!(client.is_quiet().await);
    fixture.change(grant("u", "a"));
    assert!(!client.create(below("a/")).await.canceled, "it may again");
}

#[tokio::test]
async fn an_idle_watcher_hears_of_its_end_at_once_and_history_is_not_read_out() {
    let (mut fixture, mut client) = Fixture::guarded();
    client.create(below("a/")).await;
    let waits = tokio::spawn(async move {
        let ended = client.next().await;
        (client, ended)
    });
    tokio::task::yield_now().await;
    fixture.change(revoke("a"));
    let (mut client, ended) = with_timeout(waits).await.expect("it ends");
    assert_eq!(ended.cancel_reason, DENIED);

    for n in 0..10 {
        fixture.put("b/1", &n.to_string());
    }
    let from_the_past = WatchCreateRequest {
        start_revision: 2,
        ..below("b/")
    };
    assert!(client.create(from_the_past).await.created);
    fixture.change(revoke("b"));
    let ended = client.next().await;
    assert!(ended.canceled && ended.events.is_empty(), "{ended:?}");
}

#[tokio::test]
async fn a_password_that_changed_ends_the_watchers_of_its_user() {
    let (mut fixture, mut client) = Fixture::guarded();
    client.create(below("a/")).await;
    fixture.change(AuthOp::ChangePassword {
        name: "u".to_owned(),
        hash: PasswordHash("y".to_owned()),
    });
    assert_eq!(client.next().await.cancel_reason, INVALID);
}
