//! A plugin with the settings of one filter.

use std::sync::Arc;

use proxy_config::filter::FilterId;
use proxy_config::filter::wasm::WasmSettings;

use crate::module::Module;
use crate::shared::Shared;
use crate::shared::metrics::Metrics;

/// The limit for a body in one piece, unless the filter buffers more than that.
const BODY_BYTES_MAX: usize = 8 << 20;

/// What all instances of one filter have in common.
pub(crate) struct Plugin {
    pub(crate) module: Arc<Module>,
    pub(crate) settings: WasmSettings,
    /// `None` while a module or a config is only being checked. Nothing is logged then.
    pub(crate) names: Option<Names>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) metrics: Metrics,
}

/// Identifies a running plugin, in logs and properties.
pub(crate) struct Names {
    pub(crate) plugin: String,
    pub(crate) filter: Arc<FilterId>,
    pub(crate) node: Arc<str>,
}

impl Plugin {
    /// The limit for a body that the plugin produces or receives in one piece.
    pub(crate) fn body_bytes_max(&self) -> usize {
        self.settings.buffered_body_bytes.max(BODY_BYTES_MAX)
    }
}
