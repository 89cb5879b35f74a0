//! The part of a `KeyPolicy` that apply needs. The leader enforces the rest before it proposes.

use bytes::Bytes;
use model::{KEY_POLICY_PREFIX, is_application_key};
use serde_json::Value;

use crate::stored::SharedKeyValue;

/// The default of `history.versions`. All releases must agree on it.
const VERSIONS: u64 = 20;

/// A policy, derived from its stored resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPolicy {
    /// The stored resource.
    pub source: SharedKeyValue,
    /// The prefix of the keys that it applies to.
    pub prefix: Bytes,
    /// How many earlier versions each key keeps, if the policy has a history.
    pub versions: Option<u64>,
    /// Whether it has `values: json`.
    pub is_json: bool,
    /// The total length of those keys and their current values.
    pub size: u64,
}

impl KeyPolicy {
    /// The resource's name.
    pub fn name(&self) -> String {
        String::from_utf8_lossy(&self.source.key()[KEY_POLICY_PREFIX.len()..]).into_owned()
    }

    /// Whether the policy applies to `key`.
    pub fn covers(&self, key: &[u8]) -> bool {
        key.starts_with(&self.prefix) && is_application_key(key)
    }

    /// The policy that decides the history of a key, or of a prefix.
    pub fn for_history<'a>(policies: &'a [Self], key: &[u8]) -> Option<&'a Self> {
        let matching = policies
            .iter()
            .filter(|it| it.versions.is_some() && key.starts_with(&it.prefix));
        matching.max_by_key(|it| it.prefix.len())
    }

    /// Whether a policy declares that a key, or all keys of a prefix, hold JSON.
    pub fn holds_json(policies: &[Self], key: &[u8]) -> bool {
        policies.iter().any(|it| it.is_json && it.covers(key))
    }

    /// Leaves `size` at 0. Admission has validated the resource.
    pub(crate) fn parse(source: &SharedKeyValue) -> Option<Self> {
        let resource: Value = serde_json::from_slice(source.value()).ok()?;
        let history = &resource["history"];
        Some(Self {
            source: source.clone(),
            prefix: resource["prefix"].as_str()?.to_owned().into(),
            versions: history
                .is_object()
                .then(|| history["versions"].as_u64().unwrap_or(VERSIONS)),
            is_json: resource["values"] == "json",
            size: 0,
        })
    }
}
