//! The records of the CA and of the gossip keys: reading them from an image, issuing certificates,
//! and requesting rotations.

use control_api::identity::{CaStatusResponse, RootInfo};
use mesh_identity::{
    CaKeys, CaRecord, Certificate, GossipKeys, GossipRecord, IdentityRecord, Pace, Subject, Trust,
    record_key,
};
use model::MeshId;
use node_base::state::record_cache::{Decoded, RecordCache};
use serde::de::DeserializeOwned;
use store_api::verdict::Proposed;
use store_mvcc::Image;
use tonic::Status;

use crate::records::{self, Change, Record};
use crate::secrets::data_keys::DataKeys;

/// A record and its decoded value.
pub struct Stored<T> {
    pub record: Record,
    pub value: T,
}

impl<T: DeserializeOwned> Stored<T> {
    pub(super) fn get(image: &Image, key: &str) -> Result<Self, Status> {
        let record = records::get(image, key);
        let stored = record.and_then(|record| {
            let value = record.decode()?;
            Some(Self { record, value })
        });
        stored.ok_or_else(|| unavailable("this server has not received the mesh's CA yet"))
    }
}

impl Stored<CaRecord> {
    /// Unseals the roots' keys.
    pub fn open(&self, keys: &DataKeys) -> Result<CaKeys, Status> {
        let secret = keys.open_record(&self.record, record_key::CA).ok();
        let opened = secret.and_then(|secret| CaKeys::from_secret(&secret).ok());
        opened.ok_or_else(|| unavailable("this server cannot unseal the CA's key yet"))
    }
}

impl Stored<GossipRecord> {
    /// Unseals the gossip keys.
    pub fn open(&self, keys: &DataKeys) -> Result<GossipKeys, Status> {
        let secret = keys.open_record(&self.record, record_key::GOSSIP).ok();
        let opened = secret.and_then(|secret| GossipKeys::from_secret(&secret));
        opened.ok_or_else(|| unavailable("this server cannot unseal the gossip keys yet"))
    }
}

/// A change that also requests a rotation.
pub(crate) struct RotationRequest {
    pub(crate) change: Change,
    /// The generation of the requested key.
    pub(crate) generation: u64,
}

/// The CA's record. Like the other functions here, it fails with `Unavailable` on a server that
/// lacks a record or its data key, so that the client tries another.
pub fn ca(image: &Image) -> Result<Stored<CaRecord>, Status> {
    Stored::get(image, record_key::CA)
}

pub(crate) fn gossip(image: &Image) -> Result<Stored<GossipRecord>, Status> {
    Stored::get(image, record_key::GOSSIP)
}

pub(crate) fn gossip_keys(image: &Image, keys: &DataKeys) -> Result<GossipKeys, Status> {
    gossip(image)?.open(keys)
}

/// The trust document. This decodes every identity, so keep the result until the records change.
pub(crate) fn trust(image: &Image, mesh_id: MeshId) -> Result<Trust, Status> {
    let identities = RecordCache::default().list(image, record_key::IDENTITIES);
    trust_among(image, mesh_id, &identities)
}

/// The same, for a caller that has the `identities` of `image`.
pub(crate) fn trust_among(
    image: &Image,
    mesh_id: MeshId,
    identities: &[Decoded<IdentityRecord>],
) -> Result<Trust, Status> {
    let ca = ca(image)?;
    let parts = [
        record_key::REMOVALS,
        record_key::ANCHOR,
        record_key::RECOVERY,
    ];
    let parts = parts.map(|key| records::get(image, key));
    let mut revision = parts
        .iter()
        .flatten()
        .map(|it| it.revision)
        .fold(ca.record.revision, i64::max);
    let mut servers = Vec::new();
    // Agents and logins come and go without changing the revision.
    for record in identities {
        if record.value.role == mesh_identity::Role::Server {
            revision = revision.max(record.revision);
            servers.push(IdentityRecord::clone(&record.value));
        }
    }
    let [removals, anchor, recovery_key] = parts;
    let removals = removals.and_then(|it| it.decode()).unwrap_or_default();
    let nodes = identities.iter().filter(|it| it.value.role.is_node());
    Ok(Trust {
        mesh_size: Trust::round_size(nodes.count()),
        anchor: anchor.and_then(|it| it.decode()),
        recovery_key: recovery_key.and_then(|it| it.decode()),
        ..Trust::new(mesh_id, revision, &ca.value, &servers, removals)
    })
}

/// Issues a certificate under the active root.
pub(crate) fn issue(
    image: &Image,
    keys: &DataKeys,
    subject: Subject<'_>,
    now: u64,
) -> Result<Certificate, Status> {
    let ca = ca(image)?;
    let issued = ca.value.issue(&ca.open(keys)?, subject, now);
    issued.map_err(|error| Status::internal(format!("skein: {error}")))
}

/// Adds the request for a new root to `change`. It fails to commit if the record changes meanwhile.
pub(crate) fn request_ca_rotation(
    image: &Image,
    change: Change,
    pace: Pace,
) -> Result<RotationRequest, Status> {
    let Stored { record, mut value } = ca(image)?;
    let generation = value.request_rotation(pace);
    let change = change.expect(record_key::CA, record.revision);
    let change = change.put(record_key::CA, &value, record.secret);
    Ok(RotationRequest { change, generation })
}

/// Adds the request for a new gossip key to `change`, likewise.
pub(crate) fn request_gossip_rotation(
    image: &Image,
    change: Change,
) -> Result<RotationRequest, Status> {
    let Stored { record, mut value } = gossip(image)?;
    let generation = value.request_rotation();
    let change = change.expect(record_key::GOSSIP, record.revision);
    let change = change.put(record_key::GOSSIP, &value, record.secret);
    Ok(RotationRequest { change, generation })
}

pub(crate) fn status(image: &Image) -> Result<CaStatusResponse, Status> {
    let ca = ca(image)?.value;
    let describe = |root: &Certificate| RootInfo {
        fingerprint: root.fingerprint().to_string(),
        certificate: root.pem().to_owned(),
        expires_at: root.not_after(),
        active: root == ca.active_root(),
    };
    Ok(CaStatusResponse {
        trust_domain: ca.trust_domain.to_string(),
        certificate_ttl_seconds: ca.certificate_ttl_seconds,
        roots: ca.roots().map(describe).collect(),
        ca: Some(ca.rotation().status()),
        gossip: Some(gossip(image)?.value.rotation().status()),
        adopting: ca.adopting,
    })
}

fn unavailable(reason: &str) -> Status {
    Proposed::No.mark(Status::unavailable(format!("skein: {reason}")))
}
