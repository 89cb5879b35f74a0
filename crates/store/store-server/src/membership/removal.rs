//! The extension point through which a node adds its own steps to `MemberRemove`.

use futures_util::future::BoxFuture;
use model::NodeId;
use tonic::Status;

/// Takes over `MemberRemove` on the node that receives the call.
pub trait MemberRemoval: Send + Sync + 'static {
    /// Removes the node `id`. A member of the store cluster is removed from it with
    /// [`StoreServer::remove_member`](crate::StoreServer::remove_member).
    fn remove(&self, id: NodeId) -> BoxFuture<'_, Result<(), Status>>;
}
