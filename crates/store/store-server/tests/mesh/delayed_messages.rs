//! Calls that delay their message until permissions have changed.

use store_api::errors;
use store_api::etcdserverpb::kv_client::KvClient;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tonic::{Request, Status};

use crate::auth::{call_with, enable_auth, grant, methods, revoke, with_token};
use crate::harness::{Mesh, Node, get};

/// Calls on one connection that have passed the guard but have not sent their message yet.
struct DelayedCalls {
    release: watch::Sender<bool>,
    calls: Vec<(String, JoinHandle<Result<(), Status>>)>,
}

impl DelayedCalls {
    async fn open(node: &Node, paths: &[String], token: Option<&str>) -> Self {
        let (release, channel) = (watch::Sender::new(false), node.channel());
        let mut calls = Vec::new();
        for path in paths {
            let (sent, is_sent) = oneshot::channel();
            let mut released = release.subscribe();
            let message = async move {
                // This is first polled when the headers are being sent.
                sent.send(()).unwrap();
                released.wait_for(|released| *released).await.unwrap();
            };
            let messages = futures_util::stream::once(message);
            let (channel, token) = (channel.clone(), token.map(str::to_owned));
            let called = path.clone();
            let call = async move { call_with(channel, &called, token.as_deref(), messages).await };
            calls.push((path.clone(), tokio::spawn(call)));
            is_sent.await.unwrap();
        }
        // A later call on the same connection completes only after the earlier ones have been
        // authorized.
        let mut later = KvClient::new(channel);
        let read = match token {
            None => Request::new(get("a")),
            Some(token) => with_token(token, get("a")),
        };
        later.range(read).await.unwrap();
        Self { release, calls }
    }

    /// Sends the messages, and returns the calls that did not fail as `expected`.
    async fn not_refused(self, expected: impl Fn(&Status) -> bool) -> Vec<String> {
        self.release.send_replace(true);
        let mut others = Vec::new();
        for (path, call) in self.calls {
            let response = call.await.unwrap();
            if !response.as_ref().is_err_and(&expected) {
                others.push(format!("{path}: {response:?}"));
            }
        }
        others
    }
}

#[test]
fn a_call_started_before_auth_was_enabled_is_rejected() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let mut paths = methods();
        // An empty watch request is ignored, so it would get no response.
        paths.retain(|path| path != "/etcdserverpb.Watch/Watch");
        assert!(paths.len() > 40, "{}", paths.len());
        paths.push("/skein.v1.Mesh/Explain".to_owned());
        let delayed = DelayedCalls::open(node, &paths, None).await;
        enable_auth(node).await;
        let others = delayed.not_refused(|refused| {
            // Some methods first reject the empty message as invalid.
            let text = refused.message();
            text == errors::user_empty().message() || text.ends_with("provided")
        });
        assert_eq!(others.await, [""; 0]);
    });
}

#[test]
fn a_call_started_as_root_is_rejected_after_the_role_is_revoked() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let (root, ann) = enable_auth(node).await;
        grant(node, &root, "ann", "root").await.unwrap();
        let methods = [
            "/etcdserverpb.Cluster/MemberAdd",
            "/etcdserverpb.Cluster/MemberPromote",
            "/etcdserverpb.Cluster/MemberRemove",
            "/etcdserverpb.Cluster/MemberUpdate",
            "/etcdserverpb.Maintenance/Defragment",
            "/etcdserverpb.Maintenance/Downgrade",
            "/etcdserverpb.Maintenance/Hash",
            "/etcdserverpb.Maintenance/HashKV",
            "/etcdserverpb.Maintenance/MoveLeader",
            "/etcdserverpb.Maintenance/Snapshot",
            "/skein.v1.Mesh/Explain",
        ];
        let delayed = DelayedCalls::open(node, &methods.map(str::to_owned), Some(&ann)).await;
        revoke(node, &root, "ann", "root").await.unwrap();
        let denied = errors::permission_denied();
        let others = delayed.not_refused(|refused| refused.message() == denied.message());
        assert_eq!(others.await, [""; 0]);
    });
}
