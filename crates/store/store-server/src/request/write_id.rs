//! The metadata of [`store_api::write_id`], as a server reads and sends it.

use store_api::write_id::{ID_KEY, POSITION_KEY, WriteId};
use store_mvcc::ProposalId;
use store_raft::Store;
use tonic::Status;
use tonic::metadata::MetadataMap;

/// The id that the client has given its write, if any.
///
/// # Errors
/// The id is malformed.
pub fn write_id_of(metadata: &MetadataMap) -> Result<Option<ProposalId>, Status> {
    let Some(text) = rpc::header(metadata.as_ref(), ID_KEY) else {
        return Ok(None);
    };
    let WriteId {
        position,
        nonce,
        settles,
    } = text.to_str().unwrap_or_default().parse()?;
    Ok(Some(ProposalId {
        position,
        nonce,
        cancels: settles,
        note: None,
    }))
}

/// Lets the client give its writes ids, if all members support them.
pub(crate) fn add_position(store: &Store, metadata: &mut MetadataMap) {
    if let Some(position) = store.write_position() {
        metadata.insert(POSITION_KEY, position.into());
    }
}
