//! An index of the identity records, rebuilt once per change and shared by all connections.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_identity::{GossipKeys, IdentityId, IdentityRecord, SpiffeId, Trust, record_key};
use model::MeshId;
use node_base::blocking;
use node_base::state::images::ImageStream;
use node_base::state::record_cache::{Decoded, RecordCache};
use store_mvcc::Image;
use store_raft::Store;
use tls::{KeyHash, PeerCertificate};
use tokio::sync::watch;

use crate::identity::{ca_state, stored};
use crate::records;
use crate::secrets::data_keys::DataKeys;

/// The pause after reading all identities, for each of them. It keeps a series of joins from
/// occupying the servers of a large mesh.
pub(super) const PAUSE_PER_IDENTITY: Duration = Duration::from_micros(50);

/// The newest registry; `None` until the local store has the mesh's CA.
pub type RegistryWatch = watch::Receiver<Option<Arc<Registry>>>;

/// The identities and keys of one image.
pub struct Registry {
    pub trust: Trust,
    pub(crate) trust_json: Bytes,
    /// `None` while this server lacks the data key that they are sealed under.
    pub gossip_keys: Option<GossipKeys>,
    /// The servers whose removal has been requested.
    pub(crate) departures: BTreeSet<IdentityId>,
    by_key: HashMap<KeyHash, Entry>,
}

struct Entry {
    spiffe_id: String,
    record: Arc<IdentityRecord>,
}

impl Registry {
    /// Returns `None` if `image` has no CA.
    pub fn of(
        image: &Image,
        mesh: MeshId,
        keys: &DataKeys,
        cache: &RecordCache<IdentityRecord>,
    ) -> Option<Self> {
        let identities = cache.list(image, record_key::IDENTITIES);
        let trust = ca_state::trust_among(image, mesh, &identities).ok()?;
        let entry = |Decoded { value: record, .. }: Decoded<IdentityRecord>| {
            let spiffe_id = SpiffeId {
                trust_domain: trust.trust_domain.clone(),
                role: record.role,
                id: record.id,
            };
            let key = record.public_key.fingerprint().0;
            let spiffe_id = spiffe_id.to_string();
            (key, Entry { spiffe_id, record })
        };
        Some(Self {
            by_key: identities.into_iter().map(entry).collect(),
            departures: stored::departures(image).collect(),
            gossip_keys: ca_state::gossip_keys(image, keys).ok(),
            trust_json: trust.to_json().into(),
            trust,
        })
    }

    /// The servers and agents, in no order.
    pub fn nodes(&self) -> impl Iterator<Item = &IdentityRecord> {
        let all = self.by_key.values().map(|entry| &*entry.record);
        all.filter(|identity| identity.role.is_node())
    }

    /// The identity that has both the certificate's SPIFFE id and its key.
    pub fn find(&self, peer: &PeerCertificate) -> Option<&Arc<IdentityRecord>> {
        let entry = self.by_key.get(&peer.key_hash)?;
        (entry.spiffe_id == peer.uri).then_some(&entry.record)
    }
}

/// Publishes a registry after each change of the identity records or the data keys. Never returns.
pub async fn follow(store: Store, keys: DataKeys, registry: watch::Sender<Option<Arc<Registry>>>) {
    let (mut images, mut key_changes) = (ImageStream::of(&store), keys.changes());
    let mut image = images.next().await.image;
    let (mut is_stale, cache) = (true, RecordCache::default());
    loop {
        if let Some(mesh) = store.mesh_id().filter(|_| is_stale) {
            let (image, keys, cache) = (image.clone(), keys.clone(), cache.clone());
            let built = blocking::run(move || Registry::of(&image, mesh, &keys, &cache)).await;
            let identities = built.as_ref().map_or(0, |it| it.by_key.len() as u32);
            registry.send_replace(built.map(Arc::new));
            is_stale = false;
            tokio::time::sleep(PAUSE_PER_IDENTITY * identities).await;
        }
        tokio::select! {
            next = images.next() => {
                is_stale |= next.repaired || records::changed(&image, &next.image, record_key::PREFIX);
                image = next.image;
            }
            Ok(()) = key_changes.changed() => is_stale = true,
        }
    }
}
