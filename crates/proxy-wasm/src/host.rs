//! The plugins of one node.

use std::sync::Arc;

use proxy_config::filter::FilterId;
use proxy_config::filter::wasm::Wasm;
use proxy_filters::{FilterFactory, NodeContext, StartError};

use crate::source::ModuleSource;

/// Loads and starts the plugins of one node.
pub struct Host {}

impl Host {
    /// A host that gets its modules from `modules`.
    pub fn new(_modules: Arc<dyn ModuleSource>) -> Self {
        Self {}
    }

    /// Creates the node-wide state of a `wasm` filter. It may block, and runs outside any worker.
    pub fn start(
        &self,
        _id: &Arc<FilterId>,
        _settings: &Arc<Wasm>,
        _node: &NodeContext,
    ) -> Result<Arc<dyn FilterFactory>, StartError> {
        Err(StartError("this filter is not available yet".into()))
    }
}
