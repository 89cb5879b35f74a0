//! An entry of the feed as all agents share it, and its form for one agent.

use std::sync::Arc;

use bytes::Bytes;
use control_api::agent as pb;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use node_trust::records::{self, Record};
use node_trust::secrets::data_keys::{AgentKey, DataKeys};
use proxy_config::compiled::ResourceName;
use proxy_config::resource::Spec;
use proxy_config::{PrivateKey, Resource};
use proxy_secrets::PrivateKeys;

use crate::wire::{self, Section};

/// Entries by store key. Two versions of the map are compared in time proportional to the change.
pub(super) type Entries = OrdMap<Arc<str>, Entry>;

/// The endpoints of each service that has any. A comparison skips the unchanged services.
pub(super) type Endpoints = OrdMap<ResourceName, Entries>;

/// Cheap to clone.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Entry {
    /// The same bytes go to every agent.
    Plain {
        value: Bytes,
        digest: u64,
        mod_revision: i64,
    },
    /// A Secret with a private key or values.
    Secret(Arc<Resource>),
    /// A record with a secret.
    Record(Arc<Record>),
}

/// Turns entries into what one agent receives.
pub(super) struct Resealer {
    pub(super) mesh_keys: DataKeys,
    pub(super) agent_key: AgentKey,
}

/// An entry for one agent.
pub(super) struct Rendered {
    pub(super) entry: pb::Entry,
    pub(super) digest: u64,
    /// This server cannot open the secret, so it is still sealed under the mesh's data key.
    pub(super) is_unopened: bool,
}

impl Entry {
    pub(super) fn plain(value: Bytes, mod_revision: i64) -> Self {
        Self::Plain {
            digest: wire::digest(&value),
            value,
            mod_revision,
        }
    }

    pub(super) fn of_resource(resource: &Arc<Resource>) -> Self {
        match &resource.spec {
            Spec::Secret(spec) if spec.trusted_ca.is_none() => Self::Secret(Arc::clone(resource)),
            _ => Self::plain(resource.canonical_json().into(), 0),
        }
    }

    pub(super) fn of_record(record: Record) -> Self {
        match record.secret {
            Some(_) => Self::Record(Arc::new(record)),
            None => Self::plain(wire::encode_record(&record, None).into(), 0),
        }
    }
}

impl Resealer {
    pub(super) fn render(&self, key: &str, entry: &Entry) -> Rendered {
        let mut is_unopened = false;
        let mut reseal = |name: &ResourceName, secret: &mut PrivateKey| match self
            .mesh_keys
            .open(name, secret)
        {
            Ok(pem) => *secret = self.agent_key.seal(name, &pem),
            Err(_) => is_unopened = true,
        };
        let (value, digest, mod_revision) = match entry {
            Entry::Plain {
                value,
                digest,
                mod_revision,
            } => (value.clone(), Some(*digest), *mod_revision),
            Entry::Secret(stored) => {
                let mut secret = Resource::clone(stored);
                for (name, part) in secret.sealed_parts_mut() {
                    reseal(&name, part);
                }
                (secret.canonical_json().into(), None, 0)
            }
            Entry::Record(record) => {
                let mut secret = record.secret.clone();
                if let Some(Section::Records(key)) = Section::of(key)
                    && let Some(secret) = &mut secret
                {
                    reseal(&records::sealing_name(key), secret);
                }
                (wire::encode_record(record, secret).into(), None, 0)
            }
        };
        Rendered {
            digest: digest.unwrap_or_else(|| wire::digest(&value)),
            entry: pb::Entry {
                key: key.to_owned(),
                value,
                mod_revision,
            },
            is_unopened,
        }
    }
}

/// The keys that differ, each with its entry in `after`.
pub(super) fn changes<'a, K: Ord, V: PartialEq>(
    before: &'a OrdMap<K, V>,
    after: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (&'a K, Option<&'a V>)> {
    before.diff(after).map(|item| match item {
        DiffItem::Add(key, entry)
        | DiffItem::Update {
            new: (key, entry), ..
        } => (key, Some(entry)),
        DiffItem::Remove(key, _) => (key, None),
    })
}

pub(super) fn below<'a>(
    entries: &'a Entries,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a Arc<str>, &'a Entry)> {
    let from = entries.range::<_, Arc<str>>(Arc::<str>::from(prefix)..);
    from.take_while(move |(key, _)| key.starts_with(prefix))
}

pub(super) fn set(entries: &mut Entries, key: &Arc<str>, entry: Option<Entry>) {
    match entry {
        Some(entry) => entries.insert(key.clone(), entry),
        None => entries.remove(key),
    };
}
