//! The built-in CA: its record, its keys, issuing certificates and rotating the root.

mod anchor;
mod template;
#[cfg(test)]
mod tests;

use std::time::Duration;

use model::NodeName;
use serde::{Deserialize, Serialize};
use tls::service::{Holder, ServiceId};

pub use self::anchor::AnchorRecord;
use crate::certificate::Certificate;
use crate::id::{IdentityId, Role, SpiffeId, TrustDomain};
use crate::key::{Fingerprint, InvalidKey, KeyPair, PublicKey};
use crate::rotation::{Pace, Rotation, Stage, Timing};

/// The default lifetime of a certificate.
pub const CERTIFICATE_TTL_DEFAULT: Duration = Duration::from_secs(24 * 3600);
/// The shortest lifetime of a certificate.
pub const CERTIFICATE_TTL_MIN: Duration = Duration::from_secs(10);
/// The longest lifetime of a certificate.
pub const CERTIFICATE_TTL_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// The number of roots from which a client can still reach the current one.
const HISTORY_MAX: usize = 16;
/// How long a new root is trusted before it signs. A node that learns of it later still verifies
/// its certificates through the history.
const INTRODUCING_SECONDS: u64 = 3;

/// Why the CA could not be created, or could not sign.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// The certificate lifetime is out of range.
    #[error("the certificate lifetime is out of range; use 10 seconds to 365 days")]
    CertificateTtl,
    /// The record's secret lacks the key of a root.
    #[error("the key of root {0:.16} is not available")]
    MissingKey(Fingerprint),
    /// A host cannot be put in a certificate.
    #[error("invalid host {0:?}; use an IP address or a host name")]
    Host(String),
    /// The certificate could not be encoded.
    #[error("cannot sign a certificate: {0}")]
    Signing(String),
}

/// What a certificate certifies.
#[derive(Debug, Clone, Copy)]
pub struct Subject<'a> {
    /// The identity's id.
    pub id: IdentityId,
    /// The identity's role.
    pub role: Role,
    /// The identity's name. Only a server's certificate has it.
    pub name: &'a NodeName,
    /// The identity's pinned key.
    pub public_key: &'a PublicKey,
    /// A node's advertised hosts. Loopback is always added; a login gets no hosts.
    pub hosts: &'a [String],
}

/// What a service certificate certifies.
#[derive(Debug, Clone, Copy)]
pub struct ServiceSubject<'a> {
    /// The service.
    pub id: &'a ServiceId,
    /// The node that runs it.
    pub holder: &'a Holder,
    /// The key that the node has generated for this certificate.
    pub public_key: &'a PublicKey,
}

/// The public state of the CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaRecord {
    /// The trust domain of the mesh's SPIFFE ids.
    pub trust_domain: TrustDomain,
    /// The lifetime of the certificates that it issues.
    pub certificate_ttl_seconds: u64,
    /// Whether the mesh still accepts the credentials that it had before the built-in CA.
    #[serde(default)]
    pub adopting: bool,
    active: Certificate,
    /// The next root while introducing, and the previous one while retiring.
    standby: Option<Certificate>,
    history: Vec<Certificate>,
    rotation: Rotation,
}

impl CaRecord {
    /// Creates a CA with a new root.
    pub fn generate(
        trust_domain: TrustDomain,
        certificate_ttl: Duration,
        now: u64,
    ) -> Result<(Self, CaKeys), CaError> {
        Self::with_key(KeyPair::generate(), trust_domain, certificate_ttl, now)
    }

    /// Creates a CA whose first root has `key`.
    pub fn with_key(
        key: KeyPair,
        trust_domain: TrustDomain,
        certificate_ttl: Duration,
        now: u64,
    ) -> Result<(Self, CaKeys), CaError> {
        if !(CERTIFICATE_TTL_MIN..=CERTIFICATE_TTL_MAX).contains(&certificate_ttl) {
            return Err(CaError::CertificateTtl);
        }
        let root = template::sign_root(&trust_domain, &key.public_key(), &key, now)?;
        let record = Self {
            trust_domain,
            certificate_ttl_seconds: certificate_ttl.as_secs(),
            adopting: false,
            active: root.clone(),
            standby: None,
            history: vec![root],
            rotation: Rotation::new(now),
        };
        Ok((record, CaKeys(vec![key])))
    }

    /// The root that signs new certificates.
    pub fn active_root(&self) -> &Certificate {
        &self.active
    }

    /// The root that is about to become active.
    pub fn next_root(&self) -> Option<&Certificate> {
        self.standby_in(Stage::Introducing)
    }

    /// The root that was active before, and is still trusted.
    pub fn previous_root(&self) -> Option<&Certificate> {
        self.standby_in(Stage::Retiring)
    }

    fn standby_in(&self, stage: Stage) -> Option<&Certificate> {
        self.standby
            .as_ref()
            .filter(|_| self.rotation.stage() == stage)
    }

    /// The trusted roots, the active one first.
    pub fn roots(&self) -> impl Iterator<Item = &Certificate> {
        std::iter::once(&self.active).chain(&self.standby)
    }

    /// One certificate for each recent root, oldest first, each signed by the root before it.
    pub fn history(&self) -> &[Certificate] {
        &self.history
    }

    /// The progress of rotations.
    pub fn rotation(&self) -> &Rotation {
        &self.rotation
    }

    /// Issues a certificate under the active root.
    pub fn issue(
        &self,
        keys: &CaKeys,
        subject: Subject<'_>,
        now: u64,
    ) -> Result<Certificate, CaError> {
        self.issue_under(self.active.fingerprint(), keys, subject, now)
    }

    /// Issues a certificate under `root`, which may also be the next root.
    pub fn issue_under(
        &self,
        root: Fingerprint,
        keys: &CaKeys,
        subject: Subject<'_>,
        now: u64,
    ) -> Result<Certificate, CaError> {
        let leaf = self.leaf(subject, self.certificate_ttl_seconds);
        template::sign_leaf(&leaf, keys.get(root)?, now)
    }

    /// Issues a certificate with its own lifetime, for a client that cannot renew it.
    pub fn issue_with_ttl(
        &self,
        keys: &CaKeys,
        subject: Subject<'_>,
        ttl: Duration,
        now: u64,
    ) -> Result<Certificate, CaError> {
        let leaf = self.leaf(subject, ttl.as_secs());
        template::sign_leaf(&leaf, keys.get(self.active.fingerprint())?, now)
    }

    fn leaf<'a>(&self, subject: Subject<'a>, ttl_seconds: u64) -> template::Leaf<'a> {
        template::Leaf {
            id: SpiffeId {
                trust_domain: self.trust_domain.clone(),
                role: subject.role,
                id: subject.id,
            },
            public_key: subject.public_key,
            // Any holder of an agent's token could choose the name that clients dial for a server.
            name: (subject.role == Role::Server).then_some(subject.name),
            hosts: subject.hosts,
            ttl_seconds,
        }
    }

    /// Issues a service certificate under the active root.
    pub fn issue_to_service(
        &self,
        keys: &CaKeys,
        subject: ServiceSubject<'_>,
        now: u64,
    ) -> Result<Certificate, CaError> {
        let leaf = template::ServiceLeaf {
            uri: subject.id.uri(self.trust_domain.as_str()),
            holder: subject.holder,
            public_key: subject.public_key,
            ttl_seconds: self.certificate_ttl_seconds,
        };
        template::sign_service(leaf, keys.get(self.active.fingerprint())?, now)
    }

    /// Requests a new root, and returns its generation. The keys do not change.
    pub fn request_rotation(&mut self, pace: Pace) -> u64 {
        self.rotation.request(pace)
    }

    /// Whether [`advance`](Self::advance) should be called. A root is replaced without a request
    /// halfway through its life, or if it is not yet valid because a wrong clock dated it.
    pub fn is_due(&self, now: u64) -> bool {
        let is_old = self.rotation.stage() == Stage::Stable && self.active.needs_renewal(now);
        // The overlap of the rotation that activated such a root must not delay its replacement.
        let is_postdated = now < self.active.not_before();
        let timing = Timing {
            introducing_seconds: INTRODUCING_SECONDS,
            overlap_seconds: if is_postdated {
                0
            } else {
                self.certificate_ttl_seconds
            },
        };
        is_old || self.rotation.is_due(timing, now)
    }

    /// Ends any rotation in progress, and activates a new root without introducing it first.
    pub fn replace_root(&mut self, keys: &CaKeys, now: u64) -> Result<CaKeys, CaError> {
        let mut keys = keys.clone();
        for stage in [Stage::Stable, Stage::Retiring] {
            while self.rotation.stage() != stage {
                keys = self.advance(&keys, now)?;
            }
        }
        Ok(keys)
    }

    /// Begins the next stage of a rotation, and returns the keys to store with the record.
    pub fn advance(&mut self, keys: &CaKeys, now: u64) -> Result<CaKeys, CaError> {
        let active_key = keys.get(self.active.fingerprint())?.clone();
        let keys = match (self.rotation.stage(), self.standby.clone()) {
            (Stage::Stable, _) => {
                let key = KeyPair::generate();
                let public_key = key.public_key();
                let root = template::sign_root(&self.trust_domain, &public_key, &key, now)?;
                let cross = template::sign_root(&self.trust_domain, &public_key, &active_key, now)?;
                self.standby = Some(root);
                self.history.push(cross);
                self.history
                    .drain(..self.history.len().saturating_sub(HISTORY_MAX));
                vec![active_key, key]
            }
            (Stage::Introducing, Some(next)) => {
                // The old key never signs again, so it is not kept.
                let key = keys.get(next.fingerprint())?.clone();
                self.standby = Some(std::mem::replace(&mut self.active, next));
                vec![key]
            }
            (Stage::Introducing | Stage::Retiring, _) => {
                self.standby = None;
                vec![active_key]
            }
        };
        self.rotation.advance(now);
        Ok(CaKeys(keys))
    }
}

/// An expired, self-signed certificate, which stands in for a lost one until the next renewal.
pub(crate) fn placeholder_certificate(id: SpiffeId, key: &KeyPair) -> Result<Certificate, CaError> {
    let public_key = key.public_key();
    let leaf = template::Leaf {
        id,
        public_key: &public_key,
        name: None,
        hosts: &[],
        ttl_seconds: 1,
    };
    template::sign_leaf(&leaf, key, 0)
}

/// The private keys of the active and the next root.
#[derive(Debug, Clone)]
pub struct CaKeys(Vec<KeyPair>);

impl CaKeys {
    /// The text to seal as the record's secret.
    pub fn to_secret(&self) -> String {
        self.0.iter().map(KeyPair::to_pem).collect()
    }

    /// Reads the record's unsealed secret.
    pub fn from_secret(secret: &str) -> Result<Self, InvalidKey> {
        let blocks = pem::parse_many(secret).map_err(|_| InvalidKey)?;
        let keys = blocks
            .iter()
            .map(|block| KeyPair::from_pem(&pem::encode(block)));
        keys.collect::<Result<_, _>>().map(Self)
    }

    fn get(&self, root: Fingerprint) -> Result<&KeyPair, CaError> {
        let key = self
            .0
            .iter()
            .find(|key| key.public_key().fingerprint() == root);
        key.ok_or(CaError::MissingKey(root))
    }
}
