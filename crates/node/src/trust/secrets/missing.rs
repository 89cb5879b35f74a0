//! Finds what a set of data keys cannot decrypt, for backups and restores.

use model::CONFIG_PREFIX;
use proxy_config::resource::Spec;
use proxy_config::{Kind, PrivateKey, ResourceId, parse_value};
use store_mvcc::{Image, KeyRange};

use crate::base::state::records;
use crate::trust::secrets::data_keys::DataKeyFile;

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
        let is_missing = |secret: &PrivateKey| {
            let sealed = secret.sealed();
            sealed.is_some_and(|(id, _)| !keys.is_some_and(|keys| keys.has(id)))
        };
        let config = KeyRange::prefix(CONFIG_PREFIX);
        let secrets = image.live(&config).filter_map(|entry| {
            let key = str::from_utf8(&entry.key).ok()?;
            let id = ResourceId::from_key(key).filter(|id| id.kind == Kind::Secret)?;
            let Spec::Secret(spec) = parse_value(key, &entry.value).ok()?.spec else {
                return None;
            };
            is_missing(&spec.private_key?).then(|| id.to_string())
        });
        let records = records::list(image, "").into_iter();
        let records =
            records.filter_map(|(key, record)| is_missing(&record.secret?).then_some(key));
        Self {
            secrets: secrets.collect(),
            records: records.collect(),
        }
    }
}
