//! The copies of each Service's documents, in `keys/NAMESPACE.NAME` of the data directory.
//!
//! Applications keep passwords in keys, so a file is sealed under the node's data key.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use node_trust::secrets::data_keys::DataKeys;
use proxy_config::compiled::ResourceName;
use serde::{Deserialize, Serialize};
use store_server::KeyTarget;
use tonic::codegen::http::HeaderValue;

/// A prefix at one revision, as a server has rendered it.
#[derive(Debug, Clone)]
pub(super) struct Document {
    pub(super) tag: HeaderValue,
    pub(super) body: Bytes,
    /// Servers of 0.6 send none.
    pub(super) revision: Option<i64>,
}

/// The documents of one Service.
#[derive(Clone)]
pub(super) struct Record {
    /// The Service's prefix when they were read.
    pub(super) home: String,
    pub(super) documents: Vec<(KeyTarget, Document)>,
}

/// The content of a file.
#[derive(Serialize, Deserialize)]
struct File {
    home: String,
    documents: Vec<FileDocument>,
}

#[derive(Serialize, Deserialize)]
struct FileDocument {
    prefix: String,
    values: Option<String>,
    tag: String,
    revision: Option<i64>,
    body: String,
}

/// The directory. All methods block.
#[derive(Clone)]
pub(super) struct Saved {
    path: PathBuf,
    pub(super) keys: DataKeys,
}

impl Saved {
    pub(super) fn new(data_dir: &Path, keys: DataKeys) -> Self {
        let path = data_dir.join("keys");
        Self { path, keys }
    }

    /// Deletes the files that it cannot read, which would otherwise outlast their Service.
    pub(super) fn load(&self) -> BTreeMap<ResourceName, Record> {
        let mut records = BTreeMap::new();
        for entry in fs::read_dir(&self.path).into_iter().flatten().flatten() {
            let path = entry.path();
            if let Some((service, record)) = self.read(&path) {
                records.insert(service, record);
            } else {
                tracing::warn!(path = %path.display(), "deleting an unreadable copy of keys");
                let _ = fs::remove_file(path);
            }
        }
        records
    }

    /// Writes the file, or deletes it for `None`. A failed write deletes it too, because it would
    /// be older than the node's last response.
    pub(super) fn save(&self, service: &ResourceName, record: Option<&Record>) -> io::Result<()> {
        let path = (self.path).join(format!("{}.{}", service.namespace, service.name));
        let written = record.map(|it| self.write(&path, service, it));
        if !matches!(written, Some(Ok(()))) && path.exists() {
            fs::remove_file(&path)?;
            atomic_file::sync_parent(&path)?;
        }
        written.unwrap_or(Ok(()))
    }

    fn read(&self, path: &Path) -> Option<(ResourceName, Record)> {
        let (namespace, name) = path.file_name()?.to_str()?.split_once('.')?;
        let service = ResourceName {
            namespace: namespace.into(),
            name: name.into(),
        };
        let text = (self.keys).open_local(&label(&service), &fs::read_to_string(path).ok()?)?;
        let File { home, documents } = serde_json::from_str(&text).ok()?;
        let documents = documents.into_iter().map(|it| {
            let target = KeyTarget {
                key: it.prefix,
                values: it.values,
            };
            let document = Document {
                tag: it.tag.try_into().ok()?,
                body: it.body.into(),
                revision: it.revision,
            };
            Some((target, document))
        });
        let documents = documents.collect::<Option<_>>()?;
        Some((service, Record { home, documents }))
    }

    fn write(&self, path: &Path, service: &ResourceName, record: &Record) -> io::Result<()> {
        let documents = record.documents.iter().map(|(target, it)| FileDocument {
            prefix: target.key.clone(),
            values: target.values.clone(),
            tag: String::from_utf8_lossy(it.tag.as_bytes()).into_owned(),
            revision: it.revision,
            body: String::from_utf8_lossy(&it.body).into_owned(),
        });
        let text = serde_json::to_string(&File {
            home: record.home.clone(),
            documents: documents.collect(),
        })?;
        let sealed = self.keys.seal_local(&label(service), &text);
        let sealed = sealed.ok_or_else(|| io::Error::other("the node has no data key"))?;
        if !self.path.exists() {
            fs::create_dir(&self.path)?;
            atomic_file::sync_parent(&self.path)?;
        }
        atomic_file::replace(path, sealed.as_bytes())
    }
}

/// A name that no Secret can have.
fn label(service: &ResourceName) -> ResourceName {
    ResourceName {
        namespace: format!("keys of {}", service.namespace).into(),
        name: service.name.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_sealed_for_its_service_and_a_failed_write_leaves_none() {
        let dir = tempfile::tempdir().unwrap();
        let saved = Saved::new(dir.path(), DataKeys::for_test());
        let shop = ResourceName {
            namespace: "default".into(),
            name: "shop".into(),
        };
        let target = KeyTarget {
            key: "shop/".into(),
            values: Some("json".into()),
        };
        let document = Document {
            tag: HeaderValue::from_static("\"a\""),
            body: r#"{"password":"hunter2"}"#.into(),
            revision: Some(7),
        };
        let record = Record {
            home: "shop/".into(),
            documents: vec![(target, document)],
        };
        saved.save(&shop, Some(&record)).unwrap();
        let [own, other] = ["shop", "blog"].map(|it| dir.path().join(format!("keys/default.{it}")));
        assert!(!fs::read_to_string(&own).unwrap().contains("hunter2"));
        fs::copy(&own, &other).unwrap();
        let loaded = saved.load();
        assert_eq!(Vec::from_iter(loaded.keys()), [&shop]);
        assert_eq!(
            format!("{:?}", loaded[&shop].documents),
            format!("{:?}", record.documents)
        );
        assert!(!other.exists());

        let keyless = DataKeys::load(dir.path(), mesh_gossip::KeyRing::development());
        Saved::new(dir.path(), keyless)
            .save(&shop, Some(&record))
            .unwrap_err();
        assert!(!own.exists());
    }
}
