//! The node-wide state of a filter, and what a worker provides to it.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use proxy_client::{Error, Limits, Response};
use proxy_config::compiled::ResourceName;
use proxy_config::filter::FilterKind;

use super::filter::{Filter, LocalFuture};
use super::metrics::MetricSink;
use super::provider::{LoginProblem, Logins};

/// The state of one configured filter that all workers share. It survives config changes that leave
/// the filter's settings and position as they are.
pub trait FilterFactory: Send + Sync {
    /// Creates the filter for one worker, on its thread, when the config is applied. Tasks that it
    /// starts with `spawn_local` must end when the filter is dropped.
    fn for_worker(self: Arc<Self>, worker: &WorkerContext) -> Rc<dyn Filter>;

    /// The filter with new settings, if it carries state over to them. Otherwise it is started again.
    fn reconfigure(&self, _settings: &FilterKind) -> Option<Arc<dyn FilterFactory>> {
        None
    }

    /// The results of its logins, if it has any.
    fn logins(&self) -> Logins {
        Logins::default()
    }

    /// What keeps its logins from working.
    fn login_problem(&self) -> Option<LoginProblem> {
        None
    }

    /// Reports the filter's metrics, for one scrape.
    fn metrics(&self, sink: &mut dyn MetricSink);
}

/// Why a filter cannot run on this node. Its requests then fail with a 500.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct StartError(pub String);

/// What a worker provides to its filters.
#[derive(Clone)]
pub struct WorkerContext {
    /// The worker's index, from 0.
    pub index: usize,
    /// Calls other services.
    pub clusters: Rc<dyn ClusterClient>,
}

/// Sends a filter's own requests to a cluster, with that cluster's load balancing, health, TLS and
/// limits.
pub trait ClusterClient {
    /// The URI of `request` is a path and query, and its `Host` header defaults to the cluster's
    /// name. Dropping the future cancels the call.
    fn send(
        &self,
        cluster: &ResourceName,
        request: http::Request<Bytes>,
        limits: Limits,
    ) -> LocalFuture<'static, Result<Response, Error>>;
}
