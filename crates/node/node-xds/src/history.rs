//! The clusters of earlier config versions, rebuilt from the store's history.
//!
//! A client that fails over may route to a cluster that this node has never translated, because it
//! was down or skipped that version. A state-of-the-world response must repeat such a cluster until
//! the client's routes have moved on. The client keeps the endpoints that it has.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use model::ConfigRevision;
use node_base::state::store::StoreHandle;
use node_config::migration::config_at;
use proxy_config::{SelectorTerms, compile};
use store_mvcc::Image;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use xds_resources::{Credentials, ResourceType, Resources, Translator};

use crate::credentials::NodeCredentials;
use crate::profile::{Profile, ViewKey};

/// How long a client waits for the store of a node that has just started.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// The versions that are cached for the other clients of a failed server. The oldest is evicted.
const VERSIONS_MAX: usize = 8;
/// The translations that are cached for one version. Further ones are made for each client.
const TRANSLATIONS_MAX: usize = 64;

/// Translates earlier versions, one at a time.
pub struct ClusterHistory {
    store: StoreHandle,
    credentials: NodeCredentials,
    cache: Arc<Mutex<VecDeque<Version>>>,
}

struct Version {
    revision: ConfigRevision,
    selectors: SelectorTerms,
    clusters: BTreeMap<ViewKey, Resources>,
}

impl ClusterHistory {
    pub fn new(store: StoreHandle, credentials: NodeCredentials) -> Self {
        Self {
            store,
            credentials,
            cache: Arc::default(),
        }
    }

    /// The clusters that a client had at `revision`, or at the nearest one in the history.
    pub(crate) async fn clusters(
        self: Arc<Self>,
        profile: Profile,
        revision: ConfigRevision,
    ) -> Option<Resources> {
        let store = timeout(STORE_TIMEOUT, self.store.opened()).await.ok()?;
        if store.image().config_revision() < revision {
            // Without a quorum, the newest version that it has is the best guess.
            let _ = timeout(STORE_TIMEOUT, store.caught_up()).await;
        }
        let mut cache = Arc::clone(&self.cache).lock_owned().await;
        let lookup = move || self.look_up(&mut cache, &store.image(), &profile, revision);
        spawn_blocking(lookup).await.ok()?
    }

    fn look_up(
        &self,
        cache: &mut VecDeque<Version>,
        image: &Image,
        profile: &Profile,
        revision: ConfigRevision,
    ) -> Option<Resources> {
        let revision = revision.max(image.oldest_config_revision());
        let revision = revision.min(image.config_revision());
        let cached = cache.iter().find(|it| it.revision == revision);
        if let Some(clusters) = cached.and_then(|it| it.clusters.get(&profile.key(&it.selectors))) {
            return Some(clusters.clone());
        }
        let set = config_at(image, revision).ok()?;
        if cached.is_none() {
            let mut selectors = SelectorTerms::default();
            selectors.advance(&set);
            cache.truncate(VERSIONS_MAX - 1);
            cache.push_front(Version {
                revision,
                selectors,
                clusters: BTreeMap::new(),
            });
        }
        let version = cache.iter_mut().find(|it| it.revision == revision)?;
        let key = profile.key(&version.selectors);
        let compiled = compile(&set, &profile.target(), None, revision);
        let credentials: &dyn Credentials = &self.credentials.for_client(&compiled);
        let credentials = key.is_authenticated.then_some(credentials);
        let translation = Translator::new(key.flavor).translate(&compiled.config, credentials);
        let mut clusters = Resources::default();
        for cluster in translation.resources.of_type(ResourceType::Cluster) {
            clusters.insert(Arc::clone(cluster));
        }
        if version.clusters.len() < TRANSLATIONS_MAX {
            version.clusters.insert(key, clusters.clone());
        }
        Some(clusters)
    }
}
