//! Finds what a set of data keys cannot decrypt, for backups and restores.

use model::CONFIG_PREFIX;
use node_base::state::records;
use proxy_config::compiled::ResourceName;
use proxy_config::{Kind, PrivateKey, ResourceId, parse_value};
use store_mvcc::{Image, KeyRange};

use crate::secrets::data_keys::DataKeyFile;

/// The parts of a store that are sealed under a data key that is not available.
#[derive(Debug, Default)]
pub struct Undecryptable {
    /// The names of Secrets.
    pub secrets: Vec<String>,
    /// The keys of Skein's own records, such as those of CAs and automatic certificates.
    pub records: Vec<String>,
}

impl Undecryptable {
    /// Checks everything in `image` against `keys`.
    pub fn find(image: &Image, keys: Option<&DataKeyFile>) -> Self {
        let is_missing = |name: &ResourceName, secret: &PrivateKey| {
            secret.sealed().is_some() && !keys.is_some_and(|keys| keys.opens(name, secret))
        };
        let config = KeyRange::prefix(CONFIG_PREFIX);
        let secrets = image.live(&config).filter_map(|entry| {
            let key = str::from_utf8(entry.key()).ok()?;
            let id = ResourceId::from_key(key).filter(|id| id.kind == Kind::Secret)?;
            let secret = parse_value(key, entry.value()).ok()?;
            secret.any_sealed_part(is_missing).then(|| id.to_string())
        });
        let records = records::list(image, "").into_iter();
        // A restored mesh generates new ticket keys, so a backup is complete without them.
        let records = records.filter(|(key, _)| key != records::TICKET_KEYS);
        let records = records.filter_map(|(key, record)| {
            is_missing(&records::sealing_name(&key), &record.secret?).then_some(key)
        });
        Self {
            secrets: secrets.collect(),
            records: records.collect(),
        }
    }

    /// Names the first part and counts the others. Returns `None` if everything can be decrypted.
    pub fn summary(&self) -> Option<String> {
        let mut parts = self.secrets.iter().chain(&self.records);
        let first = parts.next()?;
        Some(match parts.count() {
            0 => first.clone(),
            others => format!("{first} and {others} more"),
        })
    }
}
