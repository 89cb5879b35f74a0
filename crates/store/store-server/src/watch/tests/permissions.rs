//! Watches while permissions are granted and revoked.

use store_mvcc::{Access, AuthOp, PasswordHash, Permission, TokenKey};

use super::*;

const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const INVALID: &str = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";

impl Fixture {
    fn change(&mut self, op: AuthOp) {
        self.apply(Command::Auth(op));
    }

    /// A store in which the user `u` may read `a/` through one role and `b/` through another, and a
    /// session of that user.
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
async fn a_watch_needs_read_permission() {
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
async fn revoking_a_permission_cancels_the_watcher_and_drops_its_events() {
    let (mut fixture, mut client) = Fixture::guarded();
    let first = client.create(below("a/")).await.watch_id;
    let second = client.create(below("b/")).await.watch_id;
    fixture.put("a/1", "seen");
    let seen = client.next().await;
    assert_eq!((seen.watch_id, seen.events.len()), (first, 1));
    // Delivered to the mailbox before the permission is revoked, but not sent yet.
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
    assert!(
        !client.create(below("a/")).await.canceled,
        "the permission is granted again"
    );
}

#[tokio::test]
async fn revocation_immediately_cancels_idle_and_catching_up_watchers() {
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
async fn a_password_change_cancels_the_users_watchers() {
    let (mut fixture, mut client) = Fixture::guarded();
    client.create(below("a/")).await;
    fixture.change(AuthOp::ChangePassword {
        name: "u".to_owned(),
        hash: PasswordHash("y".to_owned()),
    });
    assert_eq!(client.next().await.cancel_reason, INVALID);
}
