//! The config that the proxy is running, and the state of its listeners.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use model::{ConfigRevision, MeshId};
use proxy_config::compiled::ResourceName;
use proxy_config::{Compiled, ConfigSet, Kind};

use crate::state::hold::Hold;

/// The config that the proxy is running.
#[derive(Clone)]
pub struct ActiveConfig {
    /// The compiled config, with the diagnostics of resources that failed to compile.
    pub compiled: Compiled,
    /// The mesh that the config belongs to.
    pub mesh_id: Option<MeshId>,
    /// It is from the node's disk, which does not record which resources were rejected.
    pub is_from_disk: bool,
    /// On an agent, the [stamp](super::stamp) that a server sent with this config.
    pub stamp: Option<u64>,
    /// Why the node does not run a newer config.
    pub hold: Option<Hold>,
    /// Set if `compiled` has closed what a quarantined version protects.
    pub fallback: Option<Fallback>,
    pub canaries: Canaries,
    /// The latest version that was a rollback or a revert; 0 if none is known.
    pub last_rollback: ConfigRevision,
    /// The result of opening each listener.
    pub listeners: Vec<ListenerStatus>,
    /// Those of the first listeners of this process that have never been open.
    pub never_opened: BTreeSet<ResourceName>,
}

/// A version that runs in place of a quarantined one.
#[derive(Clone)]
pub struct Fallback {
    /// Its resources as they were committed.
    pub resources: ConfigSet,
    /// Those of the newest quarantined version.
    pub quarantined: ConfigSet,
}

/// Whether one listener of the config is open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerStatus {
    pub name: ResourceName,
    /// The configured address.
    pub bind: SocketAddr,
    /// The bound address, or why the listener could not be opened or changed.
    pub result: Result<SocketAddr, String>,
}

/// The Services whose Settings a roll-out gives to only one instance on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Canaries {
    /// The store has not confirmed the config yet, so any Service may be among them.
    Unknown,
    /// By `name` or `namespace/name`.
    Of(BTreeSet<String>),
}

impl Canaries {
    pub const NONE: Self = Self::Of(BTreeSet::new());

    pub fn contains(&self, service: &ResourceName) -> bool {
        match self {
            Self::Unknown => true,
            Self::Of(services) => services.contains(&service.to_string()),
        }
    }
}

impl ActiveConfig {
    /// A last-known-good config whose listeners are yet to be opened.
    pub fn from_disk(compiled: Compiled, mesh_id: Option<MeshId>) -> Self {
        Self {
            compiled,
            mesh_id,
            is_from_disk: true,
            stamp: None,
            hold: None,
            fallback: None,
            canaries: Canaries::Unknown,
            last_rollback: ConfigRevision::default(),
            listeners: Vec::new(),
            never_opened: BTreeSet::new(),
        }
    }

    pub fn revision(&self) -> ConfigRevision {
        self.compiled.config.config_revision
    }

    /// The resources of this revision, without what a quarantine has changed.
    pub fn resources(&self) -> &ConfigSet {
        let fallback = self.fallback.as_ref().map(|it| &it.resources);
        fallback.unwrap_or_else(|| self.compiled.applied())
    }

    /// Whether this is a committed config, as opposed to the empty one of a new node.
    pub fn has_config(&self) -> bool {
        self.revision().0 > 0
    }

    /// Whether the mesh is as it was founded: without config, or with only its first `KeyPolicy`.
    pub fn is_blank(&self) -> bool {
        self.revision().0 <= 1
            && self.compiled.rejected.is_empty()
            && (self.resources().resources()).all(|it| it.kind() == Kind::KeyPolicy)
    }

    pub fn has_failed_listeners(&self) -> bool {
        self.listeners.iter().any(|it| it.result.is_err())
    }

    /// Records new listener results. One that is added beside others, or fails to change, does not
    /// count as never opened: it must not take a serving node out of service.
    pub fn set_listeners(&mut self, listeners: Vec<ListenerStatus>) {
        let counts =
            |name: &&ResourceName| self.listeners.is_empty() || self.never_opened.contains(*name);
        let failed = listeners.iter().filter(|it| it.result.is_err());
        let never_opened = failed.map(|it| &it.name).filter(counts);
        self.never_opened = never_opened.cloned().collect();
        self.listeners = listeners;
    }

    pub fn log_failed_listeners(&self) {
        for outcome in &self.listeners {
            if let Err(error) = &outcome.result {
                tracing::error!(listener = %outcome.name, %error, "a listener is not open");
            }
        }
    }
}
