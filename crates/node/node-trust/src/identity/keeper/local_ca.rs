//! A server's own copy of the CA: it follows the records, and signs the server's certificate.
//!
//! Neither needs a quorum, which is how a mesh whose certificates have all expired starts again.

use std::time::Duration;

use mesh_identity::{Certificate, record_key, unix_now};
use node_base::state::images::ImageStream;
use node_base::state::record_cache::RecordCache;
use node_base::state::store::StoreHandle;

use crate::identity::ca_state;
use crate::identity::local::LocalIdentity;
use crate::identity::registry::PAUSE_PER_IDENTITY;
use crate::records;
use crate::secrets::data_keys::DataKeys;

/// The shortest time between two looks at the image, which changes with every write.
const IMAGE_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct LocalCa {
    pub(super) store: StoreHandle,
    pub(super) keys: DataKeys,
    pub(super) hosts: Vec<String>,
}

impl LocalCa {
    /// Passes each change of the trust document and of the gossip keys to `identity`.
    pub(super) async fn follow(&self, identity: &LocalIdentity) {
        let store = self.store.opened().await;
        let (mut images, mut data_keys) = (ImageStream::of(&store), self.keys.changes());
        let mut image = images.next().await.image;
        let mut statuses = store.status_watch();
        let joined = statuses.wait_for(|status| status.mesh_id.is_some());
        let mesh_id = joined.await.ok().and_then(|status| status.mesh_id);
        let Some(mesh_id) = mesh_id else {
            return std::future::pending().await;
        };
        let (mut is_due, cache, mut pause) = (true, RecordCache::default(), IMAGE_INTERVAL);
        loop {
            if is_due {
                let identities = cache.list(&image, record_key::IDENTITIES);
                pause = IMAGE_INTERVAL.max(PAUSE_PER_IDENTITY * identities.len() as u32);
                if let Ok(trust) = ca_state::trust_among(&image, mesh_id, &identities) {
                    identity.update_trust(trust);
                }
                if let Ok(keys) = ca_state::gossip_keys(&image, &self.keys) {
                    identity.update_gossip_keys(keys);
                }
            }
            tokio::time::sleep(pause).await;
            is_due = tokio::select! {
                next = images.next() => {
                    let before = std::mem::replace(&mut image, next.image);
                    next.repaired || records::changed(&before, &image, record_key::PREFIX)
                }
                // A record can arrive before the data key that it is sealed under.
                Ok(()) = data_keys.changed() => true,
            };
        }
    }

    /// Signs a certificate for this server, if its store has the key of a root that is in use.
    pub(super) fn issue(&self, identity: &LocalIdentity) -> Option<Certificate> {
        let image = self.store.get()?.image();
        let ca = ca_state::ca(&image).ok()?;
        let credentials = identity.credentials();
        let public_key = credentials.key.public_key();
        let subject = credentials.profile.subject(&public_key, &self.hosts);
        // The image may be a stage behind the trust document, or a stage ahead of it.
        let (trust, keys) = (&credentials.trust, ca.open(&self.keys).ok()?);
        let mut roots = std::iter::once(&trust.active_root).chain(&trust.next_root);
        roots.find_map(|root| {
            let issued = ca
                .value
                .issue_under(root.fingerprint(), &keys, subject, unix_now());
            issued.ok()
        })
    }

    /// Whether the store learns of every change. Heartbeats do not show that: their connection may
    /// be from before a rotation, while the one for the log is refused.
    pub(super) fn is_current(&self) -> bool {
        self.store
            .get()
            .is_some_and(|store| store.status().is_progressing())
    }
}
