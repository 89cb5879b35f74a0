//! The history of each Service's Settings, in `settings/NAMESPACE.NAME` of the data directory.
//!
//! A file has the values of Secrets, so it is sealed under the node's data key.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use node_trust::secrets::data_keys::DataKeys;
use proxy_config::compiled::ResourceName;
use serde::{Deserialize, Serialize};
use service_local::protocol::{History, Settings};

/// The content of a file.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) user: Option<String>,
    pub(super) history: History<Arc<Settings>>,
}

/// The directory. All methods block.
pub(super) struct Saved {
    path: PathBuf,
    keys: DataKeys,
    /// The version of the key ring with which all files were written.
    key_version: Option<usize>,
    pub(super) records: BTreeMap<ResourceName, Record>,
}

impl Saved {
    /// A file that cannot be read costs only its fall-back.
    pub(super) fn load(data_dir: &Path, keys: DataKeys) -> Self {
        let (path, mut records) = (data_dir.join("settings"), BTreeMap::new());
        for entry in fs::read_dir(&path).into_iter().flatten().flatten() {
            let file_name = entry.file_name().to_string_lossy().into_owned();
            // A third part marks a temporary file.
            let [namespace, name] = Vec::from_iter(file_name.split('.'))[..] else {
                continue;
            };
            let service = ResourceName {
                namespace: namespace.into(),
                name: name.into(),
            };
            let text = fs::read_to_string(entry.path())
                .ok()
                .and_then(|it| keys.open_local(&label(&service), &it));
            match text.and_then(|it| serde_json::from_str(&it).ok()) {
                Some(record) => drop(records.insert(service, record)),
                None => tracing::warn!(%service, "failed to read the settings that have worked"),
            }
        }
        Self {
            path,
            keys,
            key_version: None,
            records,
        }
    }

    pub(super) fn is_current(&self, records: &BTreeMap<ResourceName, Record>) -> bool {
        self.records == *records
            && (records.is_empty() || self.key_version == Some(*self.keys.changes().borrow()))
    }

    /// Writes what has changed, and everything after a change of the data key.
    pub(super) fn save(&mut self, records: BTreeMap<ResourceName, Record>) -> io::Result<()> {
        let key_version = Some(*self.keys.changes().borrow());
        if !self.path.exists() {
            fs::create_dir(&self.path)?;
            atomic_file::sync_parent(&self.path)?;
        }
        let file = |it: &ResourceName| self.path.join(format!("{}.{}", it.namespace, it.name));
        for gone in self
            .records
            .keys()
            .filter(|it| !records.contains_key(it))
            .map(file)
            .filter(|it| it.exists())
        {
            fs::remove_file(gone)?;
        }
        for (service, record) in &records {
            if self.records.get(service) != Some(record) || self.key_version != key_version {
                let sealed = self
                    .keys
                    .seal_local(&label(service), &serde_json::to_string(record)?);
                let sealed = sealed.ok_or_else(|| io::Error::other("the node has no data key"))?;
                atomic_file::replace(&file(service), sealed.as_bytes())?;
            }
        }
        (self.records, self.key_version) = (records, key_version);
        Ok(())
    }
}

/// A name that no Secret can have.
fn label(service: &ResourceName) -> ResourceName {
    ResourceName {
        namespace: format!("settings of {}", service.namespace).into(),
        name: service.name.clone(),
    }
}
