//! Saves the active config as the last-known-good config, and restores it at startup.

use std::sync::Arc;
use std::time::Duration;

use proxy_config::{ConfigSet, compile};
use tokio::sync::watch;

use crate::last_known_good::{ConfigWriter, LastKnownGood};
use crate::options::NodeOptions;
use crate::plugins::cache::ModuleCache;
use crate::state::active_config::ActiveConfig;
use crate::state::info::NodeInfo;

/// The delay before retrying a failed save.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Compiles the last-known-good config. The result is empty if there is none, or it is unusable.
pub(crate) fn restore(options: &NodeOptions) -> ActiveConfig {
    let saved = LastKnownGood::load(&options.data_dir).unwrap_or_else(|error| {
        tracing::error!(fault = %error, "failed to load the last-known-good config");
        None
    });
    let saved = saved.unwrap_or_default();
    let pairs = saved.resources.iter();
    let set = ConfigSet::from_pairs(pairs.map(|(key, json)| (key.as_bytes(), json.as_bytes(), 0)));
    let compiled = compile(&set, &options.target(), None, saved.config_revision);
    ActiveConfig::from_disk(compiled, saved.mesh_id)
}

/// Saves each config after it became active, so that a slow disk delays no config. Never returns.
pub(crate) async fn run(
    info: Arc<NodeInfo>,
    writer: Arc<ConfigWriter>,
    modules: Arc<ModuleCache>,
    mut active: watch::Receiver<Arc<ActiveConfig>>,
) {
    let mut saved: Option<Arc<ActiveConfig>> = None;
    loop {
        let newest = active.borrow_and_update().clone();
        // Compare pointers, not revisions: a repair replaces a config with one of the same
        // revision.
        let is_saved = saved.as_ref().is_some_and(|saved| {
            saved.mesh_id == newest.mesh_id
                && Arc::ptr_eq(&saved.compiled.config, &newest.compiled.config)
        });
        let mut failed = false;
        if !newest.is_from_disk && !is_saved {
            let (writer, config) = (Arc::clone(&writer), Arc::clone(&newest));
            let modules = Arc::clone(&modules);
            let saving = info.with_data_dir(move |_| {
                // In this order, a crash never leaves a config without its modules.
                let resources = config.compiled.applied();
                modules.save(resources);
                let saved = writer.save(resources, config.mesh_id, config.revision());
                saved.inspect(|()| modules.prune(resources))
            });
            match saving.await {
                Ok(()) => saved = Some(newest),
                Err(error) => {
                    tracing::error!(
                        fault = %error,
                        "failed to save the last-known-good config; a restart would serve an \
                         older one"
                    );
                    failed = true;
                }
            }
        }
        tokio::select! {
            Ok(()) = active.changed() => {}
            () = tokio::time::sleep(RETRY_DELAY), if failed => {}
            else => return std::future::pending().await,
        }
    }
}

/// Compacts the files at shutdown, because the next start may be of a version that does not read
/// the journal.
pub(crate) async fn compact(writer: Arc<ConfigWriter>) {
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || writer.compact()).await {
        tracing::warn!(
            fault = %error,
            "failed to compact the last-known-good config; an older version of Skein would start \
             with an older config"
        );
    }
}
