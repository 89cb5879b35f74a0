//! The [`ConfigSource`] of an agent: the config that the feed has delivered.

use std::collections::BTreeSet;

use model::{ConfigRevision, MeshId};
use node_base::state::active_config::Canaries;
use node_config::source::{ConfigSource, ConfigUpdate, LoadedConfig};
use proxy_config::ConfigSet;
use tokio::sync::watch;

/// An agent's part of one config revision.
#[derive(Debug, Clone, Default)]
pub struct ReceivedConfig {
    pub mesh_id: Option<MeshId>,
    pub revision: ConfigRevision,
    pub resources: ConfigSet,
    pub(crate) canaries: BTreeSet<String>,
    pub(crate) last_rollback: ConfigRevision,
    pub(crate) stamp: Option<u64>,
    /// How often the servers have sent this agent back to a lower revision.
    pub(crate) rewinds: u64,
}

/// Yields each config that the replica publishes.
pub struct FeedSource {
    configs: watch::Receiver<ReceivedConfig>,
    /// The revision of the last update.
    yielded: ConfigRevision,
    stamp: Option<u64>,
    rewinds: u64,
}

impl FeedSource {
    pub fn new(configs: watch::Receiver<ReceivedConfig>) -> Self {
        Self {
            configs,
            yielded: ConfigRevision::default(),
            stamp: None,
            rewinds: 0,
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
            canaries,
            last_rollback,
            stamp,
            rewinds,
        } = self.configs.borrow_and_update().clone();
        self.stamp = stamp;
        let is_rewound = std::mem::replace(&mut self.rewinds, rewinds) != rewinds;
        ConfigUpdate {
            mesh_id,
            revision,
            // A revision is published again when a server could open a Secret only later.
            is_correction: std::mem::replace(&mut self.yielded, revision) == revision || is_rewound,
            canaries: Canaries::Of(canaries),
            load: Box::new(move || LoadedConfig {
                revision,
                resources,
                linked: None,
                last_rollback,
            }),
        }
    }

    fn stamp(&self) -> Option<u64> {
        self.stamp
    }

    /// Every update carries the whole config, so there is nothing to discard.
    fn invalidate(&mut self) {}
}
