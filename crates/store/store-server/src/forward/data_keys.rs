//! The call that exchanges data keys with another node. The keys are sealed and opaque to the
//! store.

use store_api::errors;
use store_api::skeinpb as pb;
use store_raft::Store;
use tokio::time::timeout;
use tonic::Status;

use crate::forward::client::{RESPONSE_TIMEOUT, client, connect, request_of};

/// Sends this node's data keys to the member at `peer_addr`, and returns all keys that the member
/// then has on disk.
///
/// # Errors
/// The member did not respond or could not store the keys. `Unimplemented` if its version has no
/// data keys.
pub async fn share_keys(
    store: &Store,
    peer_addr: &str,
    sealed: Vec<u8>,
) -> Result<Vec<u8>, Status> {
    let mut client = client(connect(peer_addr, store.peer_tls())?);
    let keys = pb::DataKeys {
        sealed: sealed.into(),
    };
    let request = request_of(store.mesh_id().unwrap_or_default(), keys);
    let response = timeout(RESPONSE_TIMEOUT, client.share_keys(request)).await;
    let response = response.map_err(|_| errors::timeout())??;
    Ok(response.into_inner().sealed.into())
}
