//! What a token carries if it was made before its mesh.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::id::{Role, TokenId, TrustDomain};
use crate::key::KeyPair;
use crate::recovery::RecoveryPublicKey;

/// What the holder of a token does while the mesh does not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Provisioning {
    /// Waits for it.
    Wait,
    /// Founds it, together with the other servers that the token names.
    Found(Box<FoundingPlan>),
}

/// Everything about a new mesh that other machines know beforehand.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundingPlan {
    /// The key of the first root.
    #[serde(serialize_with = "write_key", deserialize_with = "read_key")]
    pub root_key: KeyPair,
    /// The trust domain; `None` generates one.
    pub trust_domain: Option<TrustDomain>,
    /// The lifetime of certificates.
    pub certificate_ttl_seconds: u64,
    /// From this time on, the token only joins.
    pub expires_at: u64,
    /// The tokens that the mesh accepts from the start.
    pub tokens: Vec<PlannedToken>,
    /// The key that its backups are encrypted to.
    pub recovery_key: RecoveryPublicKey,
}

/// A token without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedToken {
    pub(crate) id: TokenId,
    pub(crate) role: Role,
    pub(crate) secret_hash: String,
}

fn write_key<S: Serializer>(key: &KeyPair, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(&key.to_pem())
}

fn read_key<'de, D: Deserializer<'de>>(input: D) -> Result<KeyPair, D::Error> {
    KeyPair::from_pem(&String::deserialize(input)?).map_err(serde::de::Error::custom)
}
