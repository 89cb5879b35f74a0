//! The keys below a prefix, as one document.

use bytes::Bytes;
use store_mvcc::{Image, KeyPolicy};

/// Which of a prefix's values are JSON. The others are text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Encodings {
    /// The prefix itself, or else longer ones.
    pub(crate) json_prefixes: Vec<Bytes>,
}

impl Encodings {
    /// What the key policies declare.
    pub(crate) fn declared(image: &Image, prefix: &Bytes) -> Self {
        let policies = image.key_policies();
        let json_prefixes = if KeyPolicy::holds_json(policies, prefix) {
            vec![prefix.clone()]
        } else {
            let below = (policies.iter()).filter(|it| it.is_json && it.prefix.starts_with(prefix));
            below.map(|it| it.prefix.clone()).collect()
        };
        Self { json_prefixes }
    }
}
