//! The [`ConfigSource`] of a store member: reads the config from the local store's images.

use std::sync::Arc;
use std::time::Duration;

use store_mvcc::Image;
use tokio::sync::watch;

use crate::config::cache::ConfigCache;
use crate::config::source::{ConfigSource, ConfigUpdate, LoadedConfig};
use crate::plugins::cache::ModuleCache;
use crate::state::images::{ImageStream, VerifiedImage};
use crate::state::info::NodeInfo;
use crate::state::store::StoreHandle;

/// How long a joining node waits to catch up before it serves an older config.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Yields an update for each image of the local store.
pub(crate) struct StoreSource {
    info: Arc<NodeInfo>,
    store: StoreHandle,
    cache: ConfigCache,
    modules: Arc<ModuleCache>,
    /// Whether the node was already serving a config when the control plane started.
    is_serving: bool,
    /// `None` until the store is open.
    images: Option<ImageStream>,
}

impl StoreSource {
    pub(crate) fn new(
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
            images: None,
        }
    }

    async fn open(&self) -> ImageStream {
        let store = self.store.opened().await;
        // Before the first update, whose plugins need their modules.
        self.modules.attach(store.images());
        if !self.is_serving && store.image().config_revision().0 == 0 {
            skip_history(store.images(), store.caught_up(), CATCH_UP_TIMEOUT).await;
        }
        ImageStream::of(&store)
    }
}

impl ConfigSource for StoreSource {
    async fn next(&mut self) -> ConfigUpdate {
        let images = match &mut self.images {
            Some(images) => images,
            None => self.images.insert(self.open().await),
        };
        let VerifiedImage { image, repaired } = images.next().await;
        if repaired {
            self.cache.invalidate();
        }
        let cache = self.cache.clone();
        ConfigUpdate {
            mesh_id: self.info.mesh_id(),
            revision: image.config_revision(),
            is_correction: repaired,
            load: Box::new(move || load(&cache, &image)),
        }
    }

    fn invalidate(&mut self) {
        self.cache.invalidate();
    }
}

fn load(cache: &ConfigCache, image: &Image) -> LoadedConfig {
    let cached = cache.at_least(image).clone();
    let is_linked = cached.checked.is_same_as(&cached.set);
    LoadedConfig {
        revision: cached.config_revision,
        resources: cached.set,
        linked: is_linked.then_some(cached.checked),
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

    use store_mvcc::{Command, Machine, Proposal, PutOp};

    use super::*;

    fn image_with_config() -> Image {
        let mut machine = Machine::new();
        let put = PutOp::new("/skein/config/default/Defaults/defaults", "{}");
        let mut proposal = Proposal::new(Command::Put(put));
        proposal.config_guard = Some(machine.image().config_revision());
        machine.apply(&proposal).result.unwrap();
        machine.image()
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
