//! A worker's instances of the configured filters.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::rc::{self, Rc};
use std::sync::{self, Arc};

use proxy_config::filter::{FilterConfig, FilterId};
use proxy_filters::{Filter, WorkerContext};

use super::failed::Failed;
use super::node::{FilterChanges, NodeFilter};
use crate::by_address::ByAddress;

/// One filter on one worker.
pub(crate) struct WorkerFilter {
    pub(crate) id: Arc<FilterId>,
    pub(crate) filter: Rc<dyn Filter>,
    /// Keeps the key in [`State::by_node_filter`] from being reused.
    _node: Option<Arc<NodeFilter>>,
}

/// The filters of every config that is still in use on a worker.
#[derive(Default)]
pub(crate) struct WorkerFilters(RefCell<State>);

#[derive(Default)]
struct State {
    /// Keyed by the address of the compiled filter. A removed one keeps its address reserved
    /// through `retired`.
    by_config: ByAddress<Rc<WorkerFilter>>,
    /// Keyed by the address of the node-wide state, so that an unchanged filter is reused.
    by_node_filter: HashMap<usize, rc::Weak<WorkerFilter>>,
    /// Removed from the config, but possibly still used.
    retired: Vec<sync::Weak<FilterConfig>>,
}

impl fmt::Debug for WorkerFilters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkerFilters").finish_non_exhaustive()
    }
}

impl WorkerFilters {
    /// The instance of a filter from an applied config.
    pub(crate) fn get(&self, config: &Arc<FilterConfig>) -> Rc<WorkerFilter> {
        let found = self.0.borrow().by_config.get(&address(config)).cloned();
        found.unwrap_or_else(|| {
            Rc::new(WorkerFilter {
                id: config.id.clone(),
                filter: Rc::new(Failed::default()),
                _node: None,
            })
        })
    }

    /// Creates the filters of a new config, before it is served.
    pub(crate) fn apply(&self, changes: &FilterChanges, worker: &WorkerContext) {
        let mut state = self.0.borrow_mut();
        for (config, node) in &changes.added {
            let existing = state.by_node_filter.entry(address(node)).or_default();
            let filter = existing.upgrade().unwrap_or_else(|| {
                Rc::new(WorkerFilter {
                    id: node.id.clone(),
                    filter: node.factory.clone().for_worker(worker),
                    _node: Some(node.clone()),
                })
            });
            *existing = Rc::downgrade(&filter);
            state.by_config.insert(address(config), filter);
        }
        state.retired.extend(changes.removed.iter().cloned());
    }

    /// Drops the filters whose config is no longer used.
    pub(crate) fn sweep(&self) {
        let state = &mut *self.0.borrow_mut();
        let count = state.retired.len();
        for unused in state
            .retired
            .extract_if(.., |config| config.strong_count() == 0)
        {
            state.by_config.remove(&unused.as_ptr().addr());
        }
        if state.retired.len() < count {
            state
                .by_node_filter
                .retain(|_, filter| filter.strong_count() > 0);
        }
    }
}

fn address<T>(value: &Arc<T>) -> usize {
    Arc::as_ptr(value).addr()
}
