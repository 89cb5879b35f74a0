//! Saves the active config as the last-known-good config, and restores configs from disk.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use model::{ConfigRevision, MeshId};
use node_base::last_known_good::previous::{self, KeptConfig};
use node_base::last_known_good::{ConfigWriter, LastKnownGood};
use node_base::state::active_config::{ActiveConfig, Canaries};
use node_base::state::hold::Hold;
use node_base::state::info::NodeInfo;
use proxy_config::compiled::TargetNode;
use proxy_config::migration::{CURRENT, migrate};
use proxy_config::{ConfigSet, Kind, Resource};
use proxy_secrets::PrivateKeys;
use tokio::sync::watch;

use crate::plugins::cache::ModuleCache;
use crate::safety::restrictions::Restrictions;
use crate::safety::supervisor::ConfigSupervisor;
use crate::source::{LoadedConfig, PreparedConfig};

/// The delay before retrying a failed save.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Compiles the config to start with: the last-known-good one, unless it is quarantined or another
/// is pinned. The result is empty if there is no usable config.
pub fn restore(
    target: &TargetNode,
    supervisor: &ConfigSupervisor,
    keys: &dyn PrivateKeys,
) -> ActiveConfig {
    let restrictions = supervisor.restrictions().borrow().clone();
    let saved = LastKnownGood::load(supervisor.data_dir()).unwrap_or_else(|error| {
        tracing::error!(%error, "failed to load the last-known-good config");
        None
    });
    let saved = saved.map(KeptConfig::from).unwrap_or_default();
    let resources = parse(&saved, &ConfigSet::default());
    let displaced = DisplacedConfig {
        mesh_id: saved.mesh_id,
        revision: saved.revision,
        resources: &resources,
    };
    // The disk has a fallback without its closed routes, so they must be closed again.
    let is_held = restrictions.displaces(saved.mesh_id, saved.revision)
        || matches!(
            restrictions.hold(saved.mesh_id, saved.revision),
            Some(Hold::Quarantined(_))
        );
    let substitute =
        is_held.then(|| substitute(supervisor.data_dir(), &restrictions, &displaced, keys));
    let Substitute {
        config,
        quarantined,
    } = substitute.flatten().unwrap_or(Substitute {
        config: LoadedConfig {
            revision: saved.revision,
            resources,
            linked: None,
            last_rollback: ConfigRevision::default(),
        },
        quarantined: None,
    });
    supervisor.resume(saved.mesh_id, config.revision);
    let hold = restrictions.hold(saved.mesh_id, config.revision);
    let PreparedConfig {
        compiled, fallback, ..
    } = config.compile(target, None, quarantined);
    ActiveConfig {
        canaries: hold.as_ref().map_or(Canaries::Unknown, |_| Canaries::NONE),
        hold,
        fallback,
        ..ActiveConfig::from_disk(compiled, saved.mesh_id)
    }
}

/// A config that the node may not run.
pub struct DisplacedConfig<'a> {
    pub mesh_id: Option<MeshId>,
    pub revision: ConfigRevision,
    pub resources: &'a ConfigSet,
}

/// The config that takes the place of another.
pub struct Substitute {
    pub config: LoadedConfig,
    /// The newest quarantined version, whose protections stay. A pin restores its version exactly.
    pub quarantined: Option<ConfigSet>,
}

/// Loads the config that takes the place of `displaced`. It is empty if all configs on disk are
/// quarantined, and `None` if the pinned one is missing. Blocks.
pub fn substitute(
    data_dir: &Path,
    restrictions: &Restrictions,
    displaced: &DisplacedConfig<'_>,
    keys: &dyn PrivateKeys,
) -> Option<Substitute> {
    let mut kept = previous::load(data_dir).unwrap_or_default();
    kept.retain(|it| it.mesh_id == displaced.mesh_id);
    let empty = KeptConfig::default();
    let chosen = match (restrictions.choose(&kept), restrictions.pin) {
        (Some(chosen), _) => chosen,
        (None, None) => &empty,
        (None, Some(revision)) => {
            tracing::error!(%revision, "the pinned config is not on disk; keeping the current one");
            return None;
        }
    };
    let mut resources = parse(chosen, displaced.resources);
    // After a rotation by 0.3, an old Secret may be sealed under a data key that no longer exists.
    for current in displaced.resources.of_kind(Kind::Secret) {
        if (resources.resource(&current.id())).is_some_and(|old| is_undecryptable(old, keys)) {
            resources.insert(Resource::clone(current));
        }
    }
    let is_quarantined = |revision: ConfigRevision| {
        restrictions.pin.is_none()
            && revision > chosen.revision
            && (restrictions.quarantine(displaced.mesh_id, revision)).is_some()
    };
    // The displaced version may not have reached the disk yet.
    let newer = kept.iter().filter(|it| it.revision > displaced.revision);
    let newest = (newer.filter(|it| is_quarantined(it.revision))).max_by_key(|it| it.revision);
    let quarantined = match newest {
        Some(newest) => Some(parse(newest, displaced.resources)),
        None => is_quarantined(displaced.revision).then(|| displaced.resources.clone()),
    };
    let config = LoadedConfig {
        revision: chosen.revision,
        resources,
        linked: None,
        last_rollback: ConfigRevision::default(),
    };
    Some(Substitute {
        config,
        quarantined,
    })
}

/// Parses and migrates `config`, sharing equal resources with `known`.
fn parse(config: &KeptConfig, known: &ConfigSet) -> ConfigSet {
    let pairs = config.resources.iter();
    let saved = known.replaced(pairs.map(|(key, json)| (key.as_bytes(), json.as_bytes(), 0)));
    migrate(&saved, config.first_edition.unwrap_or(CURRENT))
}

fn is_undecryptable(secret: &Resource, keys: &dyn PrivateKeys) -> bool {
    secret.any_sealed_part(|name, part| keys.open(name, part).is_err())
}

/// Saves each config after it became active, so that a slow disk delays no config. Never returns.
pub async fn run(
    info: Arc<NodeInfo>,
    writer: Arc<ConfigWriter>,
    modules: Arc<ModuleCache>,
    mut active: watch::Receiver<Arc<ActiveConfig>>,
) {
    // Without a hold, a config from disk at the start is the last-known-good one.
    let first = active.borrow().clone();
    let mut saved = Some(first).filter(|it| it.is_from_disk && it.hold.is_none());
    loop {
        let newest = active.borrow_and_update().clone();
        // Compare pointers, not revisions: a repair replaces a config with one of the same
        // revision.
        let is_saved = saved.as_ref().is_some_and(|saved| {
            saved.mesh_id == newest.mesh_id
                && Arc::ptr_eq(&saved.compiled.config, &newest.compiled.config)
        });
        let mut failed = false;
        if !is_saved {
            let (writer, config) = (Arc::clone(&writer), Arc::clone(&newest));
            let modules = Arc::clone(&modules);
            let save = move || {
                // In this order, a crash never leaves a config without its modules.
                let resources = config.resources();
                modules.save(resources);
                let saved = writer.save(resources, config.mesh_id, config.revision());
                saved.inspect(|()| {
                    modules.prune(writer.previous_plugins().iter().chain([resources]));
                })
            };
            // The config is active already, so traffic and the next config come first.
            match info
                .with_data_dir(|_| lifecycle::run_low_priority(save))
                .await
            {
                Ok(()) => saved = Some(newest),
                Err(error) => {
                    tracing::error!(
                        %error,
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
pub async fn compact(writer: Arc<ConfigWriter>) {
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || writer.compact()).await {
        tracing::warn!(
            %error,
            "failed to compact the last-known-good config; an older version of Skein would start \
             with an older config"
        );
    }
}
