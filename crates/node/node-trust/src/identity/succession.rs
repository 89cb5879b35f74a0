//! Makes a restored mesh the provable successor of the one in its snapshot.

use mesh_identity::{RecoveryKey, Restoration, record_key, unix_now};
use store_mvcc::Image;
use tonic::Status;

use crate::identity::ca_state;
use crate::records::{Change, sealing_name};
use crate::secrets::data_keys::DataKeys;

/// The change that activates a new root, signed with the recovery key. Agents accept that even if
/// they have dropped the snapshot's root. Without the recovery key, the root stays.
pub(super) fn restart_ca(
    image: &Image,
    keys: &DataKeys,
    recovery_key: Option<&RecoveryKey>,
) -> Result<Change, Status> {
    let Some(recovery_key) = recovery_key else {
        return Ok(Change::new());
    };
    let stored = ca_state::ca(image)?;
    let mut ca = stored.value.clone();
    let root_keys = ca.replace_root(&stored.open(keys)?, unix_now());
    let root_keys = root_keys.map_err(|error| Status::internal(error.to_string()))?;
    let secret = keys.seal_offline(&sealing_name(record_key::CA), &root_keys.to_secret());
    let secret = secret.ok_or_else(|| Status::internal("no data key is active"))?;
    // The former servers have the gossip key too.
    Ok(ca_state::request_gossip_rotation(image, Change::new())?
        .change
        .put(record_key::CA, &ca, Some(secret))
        .put(
            record_key::RESTORATION,
            &Restoration::sign(&ca, recovery_key),
            None,
        ))
}
