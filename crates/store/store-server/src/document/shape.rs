//! Renders a prefix, and finds the keys that prevent it.

use std::collections::BTreeMap;

use bytes::Bytes;
use key_document::{DEPTH_MAX, Encoding};
use model::reason::Explanation;
use store_mvcc::{Image, KeyPolicy, KeyRange, SharedKeyValue, printable};

use crate::limits::KEY_DOCUMENT_BYTES_MAX;

/// A prefix, and which of its values are JSON.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Document {
    pub(crate) prefix: Bytes,
    /// The prefix itself, or else longer ones. All other values are text.
    pub(crate) json_prefixes: Vec<Bytes>,
}

/// Why keys do not form a document. The message ends with a remedy, and quotes no value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explanation())]
pub(crate) enum Defect {
    TooLarge,
    Key {
        key: Bytes,
        cause: key_document::Error,
    },
}

impl Defect {
    pub(crate) fn explanation(&self) -> Explanation {
        match self {
            Self::TooLarge => Explanation::new(
                format!("the prefix holds over {} MiB", KEY_DOCUMENT_BYTES_MAX >> 20),
                "delete keys, or read a longer prefix",
            ),
            Self::Key { key, cause } => Explanation::new(
                format!("`{}`: {}", printable(key), cause.problem()),
                cause.remedy().unwrap_or_default(),
            ),
        }
    }
}

/// What a key counts towards the limit of a document.
pub(crate) fn size_of_key(kv: &SharedKeyValue) -> usize {
    kv.key().len() + kv.value().len()
}

impl Document {
    /// Without an `encoding`, the key policies decide.
    pub(crate) fn new(image: &Image, prefix: &Bytes, encoding: Option<Encoding>) -> Self {
        let policies = image.key_policies();
        let json_prefixes = match encoding {
            Some(Encoding::Text) => Vec::new(),
            None if !KeyPolicy::holds_json(policies, prefix) => {
                let json = policies.iter().filter(|it| it.is_json);
                let below = json.filter(|it| it.prefix.starts_with(prefix));
                below.map(|it| it.prefix.clone()).collect()
            }
            Some(Encoding::Json) | None => vec![prefix.clone()],
        };
        Self {
            prefix: prefix.clone(),
            json_prefixes,
        }
    }

    /// Renders distinct keys of the prefix as JSON. The caller limits their size.
    pub(crate) fn render<'a>(
        &self,
        kvs: impl IntoIterator<Item = &'a SharedKeyValue>,
    ) -> Result<String, Defect> {
        let included = kvs.into_iter().filter(|it| self.includes(it));
        let keys = included.map(|it| (&it.key()[self.prefix.len()..], it.value()));
        let rendered = key_document::render_mixed(keys, &|key| self.encoding(key.as_bytes()));
        rendered.map_err(|cause| Defect::Key {
            key: [&self.prefix, cause.key().as_bytes()].concat().into(),
            cause,
        })
    }

    /// The defect that `key` is part of, if any. It renders only that key, the keys above it, and
    /// the first one below it.
    pub(crate) fn defect_at(&self, image: &Image, key: &[u8]) -> Option<Defect> {
        let folder = KeyRange::prefix([key, b"/"].concat());
        let below = image.live(&folder).find(|it| self.includes(it));
        let own = image.get(key).filter(|it| self.includes(it));
        own.or(below)?;
        let slashes = (self.prefix.len()..key.len()).filter(|index| key[*index] == b'/');
        let ends = slashes.take(DEPTH_MAX).flat_map(|index| [index, index + 1]);
        let above = (ends.chain([self.prefix.len()])).filter_map(|end| image.get(&key[..end]));
        let all = above.chain(own).chain(below).map(|it| (it.key(), it));
        self.render(BTreeMap::from_iter(all).into_values()).err()
    }

    fn includes(&self, kv: &SharedKeyValue) -> bool {
        let key = &kv.key()[self.prefix.len()..];
        str::from_utf8(key).is_ok() && self.encoding(key).includes(kv.key(), kv.value(), kv.lease)
    }

    /// `key` is relative to the prefix.
    fn encoding(&self, key: &[u8]) -> Encoding {
        let covers = |json: &Bytes| key.starts_with(&json[self.prefix.len()..]);
        if self.json_prefixes.iter().any(covers) {
            Encoding::Json
        } else {
            Encoding::Text
        }
    }
}
