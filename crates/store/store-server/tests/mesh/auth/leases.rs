//! Who may renew and list leases.

use store_api::etcdserverpb::lease_client::LeaseClient;
use store_api::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, PutRequest,
};
use tonic::Status;

use super::{assert_denied, enable_auth, revoke, with_token};
use crate::harness::{Mesh, Node, put};

pub(super) const LEASE_TTL: i64 = 3_600;

/// Grants the lease `id` and attaches `key` to it.
pub(super) async fn lease_key(node: &Node, token: &str, id: i64, key: &str) {
    let request = with_token(token, LeaseGrantRequest { id, ttl: LEASE_TTL });
    LeaseClient::new(node.channel())
        .lease_grant(request)
        .await
        .unwrap();
    let request = PutRequest {
        lease: id,
        ..put(key, "v")
    };
    node.kv().put(with_token(token, request)).await.unwrap();
}

/// Renews a lease on a new stream, and returns its TTL.
pub(super) async fn renew(node: &Node, token: &str, id: i64) -> Result<i64, Status> {
    let requests = with_token(token, tokio_stream::once(LeaseKeepAliveRequest { id }));
    let mut client = LeaseClient::new(node.channel());
    let mut responses = client.lease_keep_alive(requests).await?.into_inner();
    Ok(responses.message().await?.expect("a response").ttl)
}

async fn count(node: &Node, token: &str) -> Result<usize, Status> {
    let request = with_token(token, LeaseLeasesRequest {});
    let listed = LeaseClient::new(node.channel())
        .lease_leases(request)
        .await?;
    Ok(listed.into_inner().leases.len())
}

#[test]
fn renewing_needs_write_permission_and_listing_needs_read_permission() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let (root, ann) = enable_auth(node).await;
        lease_key(node, &root, 1, "r/lock").await;
        assert_denied(renew(node, &ann, 1).await);
        assert_eq!(count(node, &ann).await.unwrap(), 1);

        lease_key(node, &root, 2, "w/lock").await;
        assert_eq!(renew(node, &ann, 2).await.unwrap(), LEASE_TTL);
        assert_denied(count(node, &ann).await);
        assert_eq!(count(node, &root).await.unwrap(), 2);

        revoke(node, &root, "ann", "w/").await.unwrap();
        assert_denied(renew(node, &ann, 2).await);
        assert_eq!(renew(node, &root, 2).await.unwrap(), LEASE_TTL);
        assert_eq!(renew(node, &ann, 3).await.unwrap(), 0, "no such lease");
    });
}
