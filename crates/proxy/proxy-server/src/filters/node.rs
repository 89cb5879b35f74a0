//! Starts and retires the node-wide state of filters as the config changes.

use std::fmt;
use std::sync::{Arc, Weak};

use imbl::OrdMap;
use parking_lot::{Mutex, MutexGuard};
use proxy_config::ResourceId;
use proxy_config::compiled::Filters;
use proxy_config::filter::{FilterConfig, FilterId, FilterKind};
use proxy_filters::{FilterFactory, NodeContext, StartError};

use super::failed::Failed;

/// The node-wide state of one filter.
pub(crate) struct NodeFilter {
    pub(crate) id: Arc<FilterId>,
    pub(crate) kind: FilterKind,
    pub(crate) factory: Arc<dyn FilterFactory>,
    /// Set if the filter could not be started. `factory` is then [`Failed`].
    pub(crate) error: Option<StartError>,
}

impl fmt::Debug for NodeFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.id.fmt(f)
    }
}

/// A filter whose new settings cannot run on this node, or a header edit whose Secret it cannot
/// open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilterError {
    /// The resource that configures it.
    pub resource: ResourceId,
    /// The cause, and what the node does instead.
    pub message: String,
}

/// What a worker must change to follow a new config.
#[derive(Debug, Default)]
pub(crate) struct FilterChanges {
    pub(super) added: Vec<(Arc<FilterConfig>, Arc<NodeFilter>)>,
    pub(super) removed: Vec<Weak<FilterConfig>>,
}

/// The filters of the active config.
pub(crate) struct NodeFilters {
    pub(crate) node: NodeContext,
    plugins: proxy_wasm::Host,
    state: Mutex<State>,
}

/// Cheap to clone, so that a scrape never waits for a plugin to load.
#[derive(Clone, Default)]
struct State {
    applied: Filters,
    running: OrdMap<Arc<FilterId>, Arc<NodeFilter>>,
    /// The filters to start again with the next config.
    failed: OrdMap<Arc<FilterId>, (Arc<FilterConfig>, StartError)>,
}

impl fmt::Debug for NodeFilters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.running().values()).finish()
    }
}

impl NodeFilters {
    pub(crate) fn new(node: NodeContext, plugins: proxy_wasm::Host) -> Self {
        Self {
            node,
            plugins,
            state: Mutex::default(),
        }
    }

    /// Whether [`Self::apply`] has anything to do.
    pub(crate) fn is_outdated(&self, filters: &Filters) -> bool {
        let state = self.state();
        !state.failed.is_empty() || filters.changed_since(&state.applied).next().is_some()
    }

    /// Starts the filters that are new or changed, and those that failed before. It may block, and
    /// must not run concurrently.
    pub(crate) fn apply(&self, filters: &Filters) -> FilterChanges {
        let before = self.state().clone();
        let mut after = before.clone();
        after.applied = filters.clone();
        let mut changes = FilterChanges::default();
        let mut starting = Vec::new();
        for change in filters.changed_since(&before.applied) {
            for config in change.before {
                after.running.remove(&config.id);
                after.failed.remove(&config.id);
                changes.removed.push(Arc::downgrade(config));
            }
            starting.extend(change.after.iter().cloned());
        }
        let retried = std::mem::take(&mut after.failed);
        starting.extend(retried.values().map(|(config, _)| config.clone()));
        for config in starting {
            let previous = before.running.get(&config.id);
            let previous = previous.filter(|filter| filter.error.is_none());
            let filter = self.start(&config, previous).unwrap_or_else(|error| {
                let failure = (config.clone(), error.clone());
                after.failed.insert(config.id.clone(), failure);
                fallback(&config, previous, error)
            });
            after.running.insert(config.id.clone(), filter.clone());
            changes.added.push((config, filter));
        }
        *self.state() = after;
        changes
    }

    /// The running filters, in order.
    pub(crate) fn running(&self) -> OrdMap<Arc<FilterId>, Arc<NodeFilter>> {
        self.state().running.clone()
    }

    /// Whether the settings of this filter could not be applied.
    pub(crate) fn has_failed(&self, id: &FilterId) -> bool {
        self.state().failed.contains_key(id)
    }

    /// The filters whose settings could not be applied.
    pub(crate) fn errors(&self) -> Vec<FilterError> {
        let state = self.state();
        let describe = |(config, error): &(Arc<FilterConfig>, StartError)| {
            let running = state.running.get(&config.id);
            let consequence = match running.is_some_and(|filter| filter.error.is_none()) {
                true => "its previous version keeps running",
                false if config.kind.fails_open() => "requests continue without it",
                false => "its requests fail",
            };
            FilterError {
                resource: config.id.resource.clone(),
                message: format!(
                    "filter {} failed to start: {error}; {consequence}",
                    config.id
                ),
            }
        };
        state.failed.values().map(describe).collect()
    }

    fn start(
        &self,
        config: &FilterConfig,
        previous: Option<&Arc<NodeFilter>>,
    ) -> Result<Arc<NodeFilter>, StartError> {
        if let Some(unchanged) = previous.filter(|filter| filter.kind == config.kind) {
            return Ok(unchanged.clone());
        }
        let successor = previous.and_then(|it| it.factory.reconfigure(&config.kind));
        let factory = match (successor, &config.kind) {
            (Some(successor), _) => Ok(successor),
            (None, FilterKind::Wasm(settings)) => {
                self.plugins.start(&config.id, settings, &self.node)
            }
            _ => proxy_filters::start(config, &self.node).expect("only a plugin is not built in"),
        };
        Ok(Arc::new(NodeFilter {
            id: config.id.clone(),
            kind: config.kind.clone(),
            factory: factory?,
            error: None,
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// What runs instead of a filter that failed to start: the previous version of its plugin, or else a
/// filter that fails closed.
fn fallback(
    config: &FilterConfig,
    previous: Option<&Arc<NodeFilter>>,
    error: StartError,
) -> Arc<NodeFilter> {
    // An id names a position, so a previous filter with other settings may have protected another
    // route, or less.
    let is_same_filter = |filter: &&Arc<NodeFilter>| filter.kind.is_version_of(&config.kind);
    previous.filter(is_same_filter).cloned().unwrap_or_else(|| {
        Arc::new(NodeFilter {
            id: config.id.clone(),
            kind: config.kind.clone(),
            factory: Arc::new(Failed {
                fails_open: config.kind.fails_open(),
            }),
            error: Some(error),
        })
    })
}
