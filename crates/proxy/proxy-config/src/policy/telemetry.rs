//! The access logging and trace sampling of one virtual host or route.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::policy::access_log::selection::LogSelection;
use crate::value::percent::Percent;

/// Overrides the trace sampling of Defaults, which must have a collector in `tracing`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SamplingSpec {
    /// The percentage of requests that are sampled, unless the client has decided.
    ///
    /// Default: from the virtual host, or else from Defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sample_percent: Option<Percent>,
    /// Follows the sampling decision in a request's trace headers.
    ///
    /// Default: from the virtual host, or else from Defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_sampling: Option<bool>,
}

/// What a virtual host or route overrides.
#[derive(Debug, Clone, Default)]
pub struct Telemetry {
    /// Which requests go to which logs.
    pub access_log: Option<Arc<LogSelection>>,
    /// Which requests have spans.
    pub sampling: Option<SamplingSpec>,
}

impl Telemetry {
    /// These settings, overridden by those of a more specific level.
    pub(crate) fn with(
        &self,
        access_log: Option<&LogSelection>,
        sampling: Option<SamplingSpec>,
    ) -> Self {
        let access_log = access_log.map(|it| Arc::new(it.inheriting(self.access_log.as_deref())));
        let inherited = self.sampling.unwrap_or_default();
        let sampling = sampling.map(|own| SamplingSpec {
            sample_percent: own.sample_percent.or(inherited.sample_percent),
            client_sampling: own.client_sampling.or(inherited.client_sampling),
        });
        Self {
            access_log: access_log.or_else(|| self.access_log.clone()),
            sampling: sampling.or(self.sampling),
        }
    }
}
