//! Makes a snapshot usable without its keys: replaces the CA, and deletes the records that cannot
//! be decrypted, which the leader then creates again.
//!
//! Secrets stay, although their private keys are lost. Config that refers to them thus remains
//! valid, and works again once they are reapplied.

use std::time::Duration;

use mesh_identity::{CaRecord, GossipKeys, GossipRecord, Role, record_key, unix_now};
use serde::Serialize;
use store_mvcc::{Command, Image};

use super::{IdentityRestoreError, apply, execute, has_builtin_ca, unusable};
use crate::identity::{ca_state, stored, users};
use crate::records::{self, Change, sealing_name};
use crate::secrets::data_keys::{DataKeyFile, DataKeys};
use crate::secrets::missing::Undecryptable;

/// The state of a mesh under a new CA and a new data key. It has no identity yet.
pub struct NewCa {
    /// The state.
    pub image: Image,
    /// The new data key, and any old ones that were available.
    pub keys: DataKeyFile,
    /// What the snapshot had, and this state does not.
    pub lost: Losses,
}

/// What a new CA discards, besides the servers.
#[derive(Debug, Serialize)]
pub struct Losses {
    /// Agents, logins and xDS clients, as `ROLE/NAME`.
    pub identities: Vec<String>,
    /// The ids of join tokens.
    pub tokens: Vec<String>,
    /// The keys of other records: automatic certificates, ACME accounts and the internal root.
    pub records: Vec<String>,
}

impl NewCa {
    /// Keeps the records that `keys` decrypt, except those of the old CA. A mesh without the
    /// built-in CA gets none.
    ///
    /// # Errors
    /// The CA's public record is unusable.
    pub fn new(old: &Image, keys: Option<DataKeyFile>) -> Result<Self, IdentityRestoreError> {
        let mut records = Undecryptable::find(old, keys.as_ref()).records;
        records.retain(|key| !key.starts_with(record_key::PREFIX));
        let identity_records = records::list(old, record_key::PREFIX);
        let deleted = identity_records.keys().chain(&records);
        let change = deleted.fold(Change::new(), |change, key| change.delete(key));
        let mut image = apply(old.clone(), change);

        let keys = keys.unwrap_or_default().with_new_key();
        if has_builtin_ca(old) {
            let previous = ca_state::ca(old).map_err(unusable)?.value;
            image = apply(image, create_ca(previous, &DataKeys::read_only(&keys))?);
            // The snapshot may be from an unfinished adoption.
            let steps = users::missing_steps(image.auth()).into_iter();
            image = steps.map(Command::Auth).fold(image, execute);
        }
        let identities = stored::identities(old).into_iter();
        let identities = identities.filter(|it| it.role != Role::Server);
        let lost = Losses {
            identities: identities
                .map(|it| format!("{}/{}", it.role, it.name))
                .collect(),
            tokens: stored::tokens(old)
                .iter()
                .map(|it| it.id.to_string())
                .collect(),
            records,
        };
        Ok(Self { image, keys, lost })
    }
}

/// The trust domain stays, because applications and config may name SPIFFE ids.
fn create_ca(previous: CaRecord, keys: &DataKeys) -> Result<Change, IdentityRestoreError> {
    let (ttl, now) = (
        Duration::from_secs(previous.certificate_ttl_seconds),
        unix_now(),
    );
    let (ca, ca_keys) = CaRecord::generate(previous.trust_domain, ttl, now)
        .map_err(|error| IdentityRestoreError::Records(error.to_string()))?;
    let seal = |key, secret: String| keys.seal_offline(&sealing_name(key), &secret);
    let ca_keys = seal(record_key::CA, ca_keys.to_secret());
    let gossip_keys = seal(record_key::GOSSIP, GossipKeys::generate().to_secret());
    Ok(Change::new().put(record_key::CA, &ca, ca_keys).put(
        record_key::GOSSIP,
        &GossipRecord::new(now),
        gossip_keys,
    ))
}
