//! How a node shares its data keys with another one.
//!
//! Owns the call. Never sees a key: they travel sealed, and the node keeps them.

use store_api::errors;
use store_api::skeinpb as pb;
use store_raft::Store;
use tokio::time::timeout;
use tonic::Status;

use crate::forward::client::{client, connect, request_of};
use crate::membership::join_client::RESPONSE_TIMEOUT;

/// Tells the member at `peer_addr` the data keys of this node; answers with all that it has on its
/// disk then.
///
/// # Errors
/// It did not answer, or keeps none; whoever is too old to know of data keys is `Unimplemented`.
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
