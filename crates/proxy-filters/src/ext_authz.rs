//! The `ext_authz` filter.

use std::sync::Arc;

use proxy_config::filter::FilterId;
use proxy_config::filter::ext_authz::ExtAuthz;

use crate::api::factory::{FilterFactory, StartError};
use crate::node::NodeContext;

pub(crate) fn start(
    _id: &Arc<FilterId>,
    _settings: &Arc<ExtAuthz>,
    _node: &NodeContext,
) -> Result<Arc<dyn FilterFactory>, StartError> {
    Err(StartError("this filter is not available yet".into()))
}
