//! The [`ConfigSource`] of an agent: the config that the feed has delivered.

use std::collections::BTreeSet;

use model::{ConfigRevision, MeshId};
use node_base::state::active_config::Canaries;
use node_config::source::{ConfigSource, ConfigUpdate, LoadedConfig};
use proxy_config::ConfigSet;
use proxy_config::compiled::Edition;
use tokio::sync::watch;

/// An agent's part of one config revision.
#[derive(Debug, Clone, Default)]
pub struct ReceivedConfig {
    pub mesh_id: Option<MeshId>,
    pub revision: ConfigRevision,
    pub resources: ConfigSet,
    pub(crate) first_edition: Edition,
    pub(crate) canaries: BTreeSet<String>,
}

/// Yields each config that the replica publishes.
pub struct FeedSource {
    configs: watch::Receiver<ReceivedConfig>,
    /// The revision of the last update.
    yielded: ConfigRevision,
}

impl FeedSource {
    pub fn new(configs: watch::Receiver<ReceivedConfig>) -> Self {
        Self {
            configs,
            yielded: ConfigRevision::default(),
        }
    }
}

impl ConfigSource for FeedSource {
    async fn next(&mut self) -> ConfigUpdate {
        if self.configs.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        let ReceivedConfig {
            mesh_id,
            revision,
            resources,
            first_edition: _,
            canaries,
        } = self.configs.borrow_and_update().clone();
        ConfigUpdate {
            mesh_id,
            revision,
            // A revision is published again when a server could open a Secret only later.
            is_correction: std::mem::replace(&mut self.yielded, revision) == revision,
            canaries: Canaries::Of(canaries),
            load: Box::new(move || LoadedConfig {
                revision,
                resources,
                linked: None,
            }),
        }
    }

    fn first_edition(&self) -> Edition {
        self.configs.borrow().first_edition
    }

    /// Every update carries the whole config, so there is nothing to discard.
    fn invalidate(&mut self) {}
}
