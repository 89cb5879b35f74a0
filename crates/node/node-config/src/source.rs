//! The interface through which committed config reaches the reconciler.
//!
//! It names no store type, so a source need not be backed by a local store.

use model::{ConfigRevision, MeshId};
use node_base::state::active_config::{Canaries, Fallback};
use proxy_config::compiled::TargetNode;
use proxy_config::{Compiled, ConfigSet, Validated, compile};
use proxy_inspect::access::closed_fallback;

/// A stream of committed config revisions.
pub trait ConfigSource: Send {
    /// Waits until there may be a new revision. A source may skip revisions, repeat one, or yield
    /// one that is older than the active config; the reconciler ignores what is not new.
    ///
    /// Must be cancel safe.
    fn next(&mut self) -> impl Future<Output = ConfigUpdate> + Send;

    /// Discards any cached state, so that the next load starts from scratch.
    fn invalidate(&mut self);

    /// The [stamp](node_base::state::stamp) of the last update, if it came from another node.
    fn stamp(&self) -> Option<u64> {
        None
    }
}

/// Announces a config revision. Its resources are loaded only if it is going to be applied.
pub struct ConfigUpdate {
    /// The mesh that the config belongs to. Revisions of different meshes are not comparable.
    pub mesh_id: Option<MeshId>,
    /// 0 if the mesh has no config yet.
    pub revision: ConfigRevision,
    /// Earlier updates may have been wrong, so this one applies regardless of its revision.
    pub is_correction: bool,
    /// They can change while the revision stays the same.
    pub canaries: Canaries,
    /// Loads this revision or a newer one. It runs on the blocking pool.
    pub load: Box<dyn FnOnce() -> LoadedConfig + Send>,
}

/// The resources of one config revision.
pub struct LoadedConfig {
    pub revision: ConfigRevision,
    pub resources: ConfigSet,
    /// The linked form of `resources`, if the source has it. This saves linking them again.
    pub linked: Option<Validated>,
    /// The latest version that was a rollback or a revert; 0 if none is known.
    pub last_rollback: ConfigRevision,
}

/// A config that is ready for the proxy.
pub struct PreparedConfig {
    pub compiled: Compiled,
    pub fallback: Option<Fallback>,
    pub last_rollback: ConfigRevision,
}

impl LoadedConfig {
    /// Compiles it for `target`, reusing what has not changed since `previous`. If it takes the place
    /// of a `quarantined` version, what only that version protects is closed. Blocks.
    pub fn compile(
        self,
        target: &TargetNode,
        previous: Option<&Compiled>,
        quarantined: Option<ConfigSet>,
    ) -> PreparedConfig {
        let Self {
            revision,
            resources,
            linked,
            last_rollback,
        } = self;
        let compiled = match (&quarantined, linked) {
            (Some(newer), _) => {
                let closed = closed_fallback(&resources, newer);
                compile(&closed, target, previous, revision)
            }
            (None, Some(linked)) => linked.compile(target, previous, revision),
            (None, None) => compile(&resources, target, previous, revision),
        };
        let fallback = quarantined.map(|quarantined| Fallback {
            resources,
            quarantined,
        });
        PreparedConfig {
            compiled,
            fallback,
            last_rollback,
        }
    }
}
