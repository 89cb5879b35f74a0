//! Rebuilds the config at earlier revisions, and compares two of them.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;
use model::{CONFIG_PREFIX, ConfigRevision};
use proxy_config::secret::SecretValue;
use proxy_config::{Kind, ResourceId};
use serde::{Deserialize, Serialize};
use serde_json::json;
use store_api::verdict::Proposed;
use store_mvcc::{Image, KeyRange, config_history};
use tonic::Status;

/// A resource in two configs, with its stored values. See [`redacted`] before showing them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    pub key: Bytes,
    pub before: Option<Bytes>,
    pub after: Option<Bytes>,
}

/// What a change does to a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    Created,
    Changed,
    Deleted,
}

/// The config at a revision cannot be rebuilt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotKept {
    #[error("version {number} does not exist; the config is at version {newest}")]
    Future {
        number: ConfigRevision,
        newest: ConfigRevision,
    },
    /// Later versions were trimmed, or made while the cluster version was 0.1.
    #[error(
        "the history does not reach back to version {number}; the oldest config that it can \
         restore is that of version {oldest}"
    )]
    Past {
        number: ConfigRevision,
        oldest: ConfigRevision,
    },
}

impl From<NotKept> for Status {
    fn from(error: NotKept) -> Self {
        Proposed::No.mark(Self::not_found(format!("skein: {error}")))
    }
}

impl Difference {
    pub fn id(&self) -> Option<ResourceId> {
        ResourceId::from_key(str::from_utf8(&self.key).ok()?)
    }

    pub fn action(&self) -> Action {
        match (&self.before, &self.after) {
            (None, _) => Action::Created,
            (Some(_), Some(_)) => Action::Changed,
            (Some(_), None) => Action::Deleted,
        }
    }

    /// Whether the values differ in more than the encryption of a Secret. A new private key comes
    /// with another certificate, and a new value with another fingerprint.
    pub fn has_effect(&self) -> bool {
        let plain = |value: &Option<Bytes>| value.as_ref().map(|it| redacted(&self.key, it));
        self.before != self.after && plain(&self.before) != plain(&self.after)
    }

    /// The size of the key and the value that undo it.
    pub(crate) fn undo_bytes(&self) -> usize {
        self.key.len() + self.before.as_ref().map_or(0, Bytes::len)
    }
}

/// A stored value for display: without the private key or values of a Secret, even though they are
/// sealed.
pub fn redacted(key: &[u8], value: &Bytes) -> Bytes {
    #[derive(Deserialize)]
    struct Secret {
        private_key: Option<String>,
        #[serde(default)]
        values: BTreeMap<String, SecretValue>,
    }
    let id = str::from_utf8(key).ok().and_then(ResourceId::from_key);
    let secret = id.filter(|id| id.kind == Kind::Secret);
    let Some(secret) = secret.and_then(|_| serde_json::from_slice::<Secret>(value).ok()) else {
        return value.clone();
    };
    // Secrets are stored in canonical form, which escapes nothing in what is sealed.
    let text = String::from_utf8_lossy(value);
    if let Some(private_key) = &secret.private_key {
        return text.replace(private_key, "(not shown)").into();
    }
    let values = secret.values.iter();
    let shown: BTreeMap<_, _> = values.map(|(key, value)| (key, value.redacted())).collect();
    text.replace(&json!(secret.values).to_string(), &json!(shown).to_string())
        .into()
}

/// The resources that differ between two config revisions, in either order, by key.
pub fn diff(
    image: &Image,
    from: ConfigRevision,
    to: ConfigRevision,
) -> Result<Vec<Difference>, NotKept> {
    check_kept(image, from)?;
    check_kept(image, to)?;
    let (older, newer) = (from.min(to), from.max(to));
    let mut at_newer = undone(image, newer, image.config_revision());
    let differences = undone(image, older, newer).into_iter().map(|(key, old)| {
        let current = || image.get(&key).map(|kv| kv.shared_value());
        let new = at_newer.remove(&key).unwrap_or_else(current);
        let (before, after) = if from <= to { (old, new) } else { (new, old) };
        Difference { key, before, after }
    });
    Ok(differences.filter(Difference::has_effect).collect())
}

/// What version `number` changed.
pub fn changes(image: &Image, number: ConfigRevision) -> Result<Vec<Difference>, NotKept> {
    check_kept(image, number)?;
    diff(image, preceding(number), number)
}

/// What undoes version `number` alone, provided that no later version changed its resources.
pub fn inverse(image: &Image, number: ConfigRevision) -> Result<Vec<Difference>, NotKept> {
    diff(image, number, preceding(number))
}

/// The stored value of every resource as of a config revision.
pub fn config_at(image: &Image, number: ConfigRevision) -> Result<BTreeMap<Bytes, Bytes>, NotKept> {
    check_kept(image, number)?;
    let range = KeyRange::prefix(CONFIG_PREFIX);
    let current = image.live(&range);
    let mut config: BTreeMap<_, _> = current
        .map(|kv| (kv.shared_key(), kv.shared_value()))
        .collect();
    for (key, value) in undone(image, number, image.config_revision()) {
        match value {
            Some(value) => config.insert(key, value),
            None => config.remove(&key),
        };
    }
    Ok(config)
}

/// The keys that version `number` changed, each with the value that it had before. `None` if the
/// version cannot be undone.
pub fn previous_values(
    image: &Image,
    number: ConfigRevision,
) -> Option<Vec<(Bytes, Option<Bytes>)>> {
    check_kept(image, number).ok()?;
    check_kept(image, preceding(number)).ok()?;
    Some(Vec::from_iter(undone(image, preceding(number), number)))
}

/// Whether a previous value of version `number` was written, that is resealed, after a store
/// revision. The cost depends on the writes since then, unless those are compacted.
pub(crate) fn changed_since(image: &Image, number: ConfigRevision, store_revision: i64) -> bool {
    let range = config_history::previous_values(preceding(number), number);
    match image.changes_since(store_revision + 1) {
        Ok(revisions) => revisions
            .flat_map(|changes| &changes.events)
            .any(|event| range.contains(event.kv.key())),
        Err(_) => image
            .live(&range)
            .any(|kv| kv.mod_revision > store_revision),
    }
}

/// The values that the keys changed after `older`, up to and including `newer`, had at `older`.
fn undone(
    image: &Image,
    older: ConfigRevision,
    newer: ConfigRevision,
) -> BTreeMap<Bytes, Option<Bytes>> {
    let mut values = BTreeMap::new();
    for kv in image.live(&config_history::previous_values(older, newer)) {
        if let Some(key) = config_history::config_key(kv.key()) {
            let value = (!kv.value().is_empty()).then(|| kv.shared_value());
            // Versions come oldest first.
            values.entry(key).or_insert(value);
        }
    }
    values
}

fn check_kept(image: &Image, number: ConfigRevision) -> Result<(), NotKept> {
    let (oldest, newest) = (image.oldest_config_revision(), image.config_revision());
    if number > newest {
        Err(NotKept::Future { number, newest })
    } else if number < oldest {
        Err(NotKept::Past { number, oldest })
    } else {
        Ok(())
    }
}

/// The config revision before `number`.
pub fn preceding(number: ConfigRevision) -> ConfigRevision {
    ConfigRevision(number.0.saturating_sub(1))
}
