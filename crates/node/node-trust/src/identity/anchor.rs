//! Keeps the trust anchor of applications in step with the CA.

use mesh_identity::{AnchorRecord, CaRecord, KeyPair, record_key, unix_now};
use store_mvcc::Image;
use tonic::Status;

use crate::identity::ca_state::{RotationRequest, Stored};
use crate::records::{Change, Records};
use crate::secrets::data_keys::DataKeys;

/// The anchor, unless the mesh has only just been upgraded.
pub(super) fn get(image: &Image) -> Option<Stored<AnchorRecord>> {
    Stored::get(image, record_key::ANCHOR).ok()
}

/// Creates or replaces the anchor, or has it sign new roots, whichever is due.
pub(super) async fn maintain(
    records: &Records,
    keys: &DataKeys,
    ca: &Stored<CaRecord>,
    stored: Option<&Stored<AnchorRecord>>,
) -> Result<(), Status> {
    let now = unix_now();
    let (mut anchor, key) = match stored.filter(|it| !it.value.is_superseded(&ca.value, now)) {
        Some(current) if current.value.is_linked(&ca.value) => return Ok(()),
        Some(current) => {
            let pem = keys
                .open_record(&current.record, record_key::ANCHOR)
                .map_err(internal)?;
            (
                current.value.clone(),
                KeyPair::from_pem(&pem).map_err(internal)?,
            )
        }
        None => AnchorRecord::of_active_root(&ca.value, &ca.open(keys)?).map_err(internal)?,
    };
    anchor.link(&ca.value, &key, now).map_err(internal)?;
    let secret = records.seal(record_key::ANCHOR, &key.to_pem()).await?;
    let change = Change::new()
        .expect(record_key::CA, ca.record.revision)
        .expect(
            record_key::ANCHOR,
            stored.map_or(0, |it| it.record.revision),
        )
        .put(record_key::ANCHOR, &anchor, Some(secret));
    records.commit(change).await.map(drop)
}

/// Makes the root that `request` asks for the next anchor.
pub(super) fn replace_with(
    image: &Image,
    mut request: RotationRequest,
) -> Result<RotationRequest, Status> {
    let Stored { record, mut value } = Stored::<AnchorRecord>::get(image, record_key::ANCHOR)?;
    value.successor = Some(request.generation);
    let change = request.change.expect(record_key::ANCHOR, record.revision);
    request.change = change.put(record_key::ANCHOR, &value, record.secret);
    Ok(request)
}

fn internal(error: impl std::error::Error) -> Status {
    Status::internal(format!("the trust anchor: {error}"))
}
