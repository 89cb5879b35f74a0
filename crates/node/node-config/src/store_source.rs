//! The [`ConfigSource`] of a store member: reads the config from the local store's images.
//!
//! While a staged roll-out has not reached this node, it yields the previous version.

use std::sync::Arc;
use std::time::Duration;

use model::NodeName;
use node_base::state::active_config::Canaries;
use node_base::state::images::{ImageStream, VerifiedImage};
use node_base::state::info::NodeInfo;
use node_base::state::store::StoreHandle;
use store_mvcc::Image;
use tokio::sync::watch;

use crate::cache::ConfigCache;
use crate::plugins::cache::ModuleCache;
use crate::source::{ConfigSource, ConfigUpdate, LoadedConfig};
use crate::staging::record::{self, Current};

/// How long a joining node waits to catch up before it serves an older config.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Yields an update for each image of the local store.
pub struct StoreSource {
    info: Arc<NodeInfo>,
    store: StoreHandle,
    cache: ConfigCache,
    modules: Arc<ModuleCache>,
    /// Whether the node was already serving a config when the control plane started.
    is_serving: bool,
    /// Whether that config may come from a history that the mesh has lost.
    has_diverged: bool,
    /// `None` until the store is open.
    images: Option<ImageStream>,
    /// The active roll-out in the last image.
    rollout: Option<Current>,
}

impl StoreSource {
    pub fn new(
        info: Arc<NodeInfo>,
        store: StoreHandle,
        cache: ConfigCache,
        modules: Arc<ModuleCache>,
        is_serving: bool,
    ) -> Self {
        Self {
            info,
            store,
            cache,
            modules,
            is_serving,
            has_diverged: false,
            images: None,
            rollout: None,
        }
    }

    async fn open(&mut self) -> ImageStream {
        let store = self.store.opened().await;
        // Before the first update, whose plugins need their modules.
        self.modules.attach(store.images());
        if !self.is_serving && store.image().config_revision().0 == 0 {
            skip_history(store.images(), store.caught_up(), CATCH_UP_TIMEOUT).await;
        }
        self.has_diverged = store.suspected_loss().is_some()
            && store.status().recovery.source == store_raft::RecoverySource::Empty
            && self.is_serving;
        if self.has_diverged {
            store.caught_up().await;
        }
        ImageStream::of(&store)
    }
}

impl ConfigSource for StoreSource {
    async fn next(&mut self) -> ConfigUpdate {
        let images = match &mut self.images {
            Some(images) => images,
            None => {
                let images = self.open().await;
                self.images.insert(images)
            }
        };
        let VerifiedImage { image, repaired } = images.next().await;
        let repaired =
            repaired || (image.config_revision().0 > 0 && std::mem::take(&mut self.has_diverged));
        if repaired {
            self.cache.invalidate();
            self.rollout = None;
        }
        record::refresh(&mut self.rollout, &image);
        let (cache, node) = (self.cache.clone(), self.info.options.name.clone());
        let awaited = self.rollout.as_ref();
        let awaited = awaited.filter(|it| it.is_waiting(&node));
        let staged = self.rollout.as_ref().filter(|_| awaited.is_none());
        ConfigUpdate {
            mesh_id: self.info.mesh_id(),
            revision: awaited.map_or_else(|| image.config_revision(), Current::previous_revision),
            is_correction: repaired,
            canaries: Canaries::Of(staged.map(Current::canaries).unwrap_or_default()),
            load: Box::new(move || load(&cache, &image, &node)),
        }
    }

    fn invalidate(&mut self) {
        self.cache.invalidate();
    }
}

fn load(cache: &ConfigCache, image: &Image, node: &NodeName) -> LoadedConfig {
    // The cache may be ahead of the image, so only it knows whether this node may run its config.
    let cached = cache.at_least(image).for_node(node).clone();
    let is_linked = cached.checked.is_same_as(&cached.set);
    LoadedConfig {
        revision: cached.config_revision,
        resources: cached.set,
        linked: is_linked.then_some(cached.checked),
        last_rollback: cached.last_rollback,
    }
}

/// A joining node replays every past config revision, and should not serve them. Waits until it has
/// `caught_up`, for at most `limit` after the first revision arrives.
async fn skip_history(
    mut images: watch::Receiver<Image>,
    caught_up: impl Future<Output = ()>,
    limit: Duration,
) {
    let first = images.wait_for(|image| image.config_revision().0 > 0);
    let has_config = first.await.is_ok();
    if has_config && tokio::time::timeout(limit, caught_up).await.is_err() {
        tracing::warn!("this node is still catching up; serving the config that it has so far");
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use node_base::state::records::Change;
    use store_mvcc::{Command, Machine, Proposal, PutOp};

    use super::*;
    use crate::history::testing::Recorder;
    use crate::staging::testing::{in_first_stage, name, preparing};

    fn image_with_config() -> Image {
        let mut machine = Machine::new();
        let put = PutOp::new("/skein/config/default/Defaults/defaults", "{}");
        let mut proposal = Proposal::new(Command::Put(put));
        proposal.config_guard = Some(machine.image().config_revision());
        machine.apply(&proposal).result.unwrap();
        machine.image()
    }

    /// The revision and the cluster names that `node` loads.
    fn loaded(cache: &ConfigCache, image: &Image, node: &str) -> (u64, Vec<String>) {
        let config = load(cache, image, &name(node));
        assert!(config.linked.is_some());
        let names = config.resources.resources().map(|it| it.name().to_string());
        (config.revision.0, names.collect())
    }

    #[test]
    fn a_waiting_node_loads_the_previous_version_from_any_state_of_the_cache() {
        let only = |name: &str| {
            let key = format!("/skein/config/default/Cluster/{name}");
            let common = r#""schema":1,"kind":"Cluster","namespace":"default""#;
            let value = format!(r#"{{{common},"name":"{name}","endpoints":["10.0.0.1:80"]}}"#);
            [(key.into(), value.into())].into()
        };
        let mut store = Recorder::default();
        crate::migration::record_new_mesh(&mut store.machine);
        store.set(&only("old"));
        let before = store.machine.image();
        store.set(&only("new"));
        let mut record = |rollout: &rollout::Rollout| {
            let change = record::store(Change::new(), &store.machine.image(), rollout);
            let proposal = Proposal::internal(change.into_command());
            store.machine.apply(&proposal).result.unwrap();
            store.machine.image()
        };
        let (old, new) = ((1, vec!["old".to_owned()]), (2, vec!["new".to_owned()]));

        let (cache, rollout) = (ConfigCache::default(), in_first_stage(preparing(2)));
        let staged = record(&rollout);
        assert_eq!(loaded(&cache, &staged, "n1"), new);
        assert_eq!(loaded(&cache, &staged, "n2"), old);
        // The cache is ahead of this image, which has no record.
        assert_eq!(loaded(&cache, &before, "n2"), old);
        cache.invalidate();
        assert_eq!(loaded(&cache, &staged, "n2"), old);

        let completed = rollout.command(rollout::Command::PromoteAll, "ann", 0);
        assert_eq!(loaded(&cache, &record(&completed.unwrap()), "n2"), new);
    }

    #[tokio::test]
    async fn old_revisions_are_held_back_until_the_node_has_caught_up() {
        let images = watch::Sender::new(Image::default());
        let (caught_up, signal) = tokio::sync::oneshot::channel::<()>();
        let caught = async {
            let _ = signal.await;
        };
        let mut held = Box::pin(skip_history(images.subscribe(), caught, Duration::MAX));
        assert!(
            tokio::time::timeout(Duration::ZERO, &mut held)
                .await
                .is_err()
        );
        images.send_replace(image_with_config());
        assert!(
            tokio::time::timeout(Duration::ZERO, &mut held)
                .await
                .is_err()
        );
        caught_up.send(()).unwrap();
        held.await;
    }

    #[tokio::test]
    async fn a_node_that_never_catches_up_serves_what_it_has() {
        let images = watch::Sender::new(image_with_config());
        skip_history(images.subscribe(), pending(), Duration::ZERO).await;
    }
}
