//! Creates the identities of xDS clients.
//!
//! Envoy and gRPC cannot renew a certificate, so theirs is long-lived. Like any other, it counts
//! only while its record exists.

use std::time::Duration;

use control_api::identity::{CreateXdsIdentityRequest, CreateXdsIdentityResponse};
use mesh_identity::{
    Addresses, CERTIFICATE_TTL_MIN, IdentityId, IdentityRecord, Labels, PublicKey, Role, unix_now,
};
use model::NodeName;
use store_mvcc::Image;
use tonic::{Code, Status};

use crate::identity::authority::Authority;
use crate::identity::{ca_state, errors, stored, tokens};
use crate::records::Change;

const TTL_DEFAULT: Duration = Duration::from_secs(365 * 24 * 3600);
/// The active root, which the client will trust, is valid for at least this long.
const TTL_MAX: Duration = Duration::from_secs(5 * 365 * 24 * 3600);

/// A valid request for an identity.
pub(super) struct NewXdsIdentity {
    pub(super) name: NodeName,
    labels: Labels,
    public_key: PublicKey,
    ttl: Duration,
}

impl NewXdsIdentity {
    pub(super) fn parse(request: CreateXdsIdentityRequest) -> Result<Self, Status> {
        tokens::validate_labels(Role::Xds, &request.labels)?;
        let ttl = match request.ttl_seconds {
            0 => TTL_DEFAULT,
            seconds => Duration::from_secs(seconds),
        };
        if !(CERTIFICATE_TTL_MIN..=TTL_MAX).contains(&ttl) {
            let message = "the certificate lifetime is out of range; use 10 seconds to 5 years";
            return Err(errors::invalid(message));
        }
        Ok(Self {
            name: request.name.parse().map_err(errors::invalid)?,
            labels: request.labels,
            public_key: PublicKey::from_der(&request.public_key).map_err(errors::invalid)?,
            ttl,
        })
    }

    /// The change that adds the identity, and the response. Several identities may have one name,
    /// so that a client can move to a new certificate before its old one is revoked.
    pub(super) fn prepare(
        &self,
        authority: &Authority,
        image: &Image,
    ) -> Result<(Change, CreateXdsIdentityResponse), Status> {
        let (identities, now) = (stored::identities(image), unix_now());
        let same_key = (identities.iter()).find(|it| it.public_key == self.public_key);
        let (change, identity) = match same_key {
            Some(earlier) if earlier.role == Role::Xds && earlier.name == self.name => {
                (Change::new(), earlier.clone())
            }
            Some(_) => {
                let message = "another identity has this key; generate a new one";
                return Err(errors::error(Code::AlreadyExists, message));
            }
            None => {
                stored::check_capacity(identities.len())?;
                let identity = self.record(now);
                let change = stored::add_identity(Change::new(), image, &identity);
                (change, identity)
            }
        };
        let ca = ca_state::ca(image)?;
        let keys = ca.open(&authority.keys)?;
        let issued = (ca.value).issue_with_ttl(&keys, identity.subject(), self.ttl, now);
        let certificate = issued.map_err(|error| errors::error(Code::Internal, error))?;
        let response = CreateXdsIdentityResponse {
            identity: Some(identity.to_api()),
            certificate: certificate.pem().to_owned(),
            trust: authority.trust(image)?.to_json().into(),
        };
        Ok((change, response))
    }

    fn record(&self, now: u64) -> IdentityRecord {
        IdentityRecord {
            id: IdentityId::generate(),
            role: Role::Xds,
            name: self.name.clone(),
            labels: self.labels.clone(),
            public_key: self.public_key.clone(),
            hosts: Vec::new(),
            node_id: None,
            addresses: Addresses::default(),
            token_id: None,
            created_at: now,
        }
    }
}
