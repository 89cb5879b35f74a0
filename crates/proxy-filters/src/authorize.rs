//! The `authorize` filter.

use std::sync::Arc;

use proxy_config::filter::FilterId;
use proxy_config::filter::authorize::Authorize;

use crate::api::factory::{FilterFactory, StartError};
use crate::node::NodeContext;

pub(crate) fn start(
    _id: &Arc<FilterId>,
    _settings: &Arc<Authorize>,
    _node: &NodeContext,
) -> Result<Arc<dyn FilterFactory>, StartError> {
    Err(StartError("this filter is not available yet".into()))
}
