//! Sends a filter's own request to a cluster.

use std::rc::Rc;

use bytes::Bytes;
use proxy_client::{Error, Limits, Response};
use proxy_config::compiled::ResourceName;
use proxy_filters::{ClusterClient, LocalFuture};

use crate::context::Worker;

/// A worker's [`ClusterClient`].
pub(crate) struct ClusterCalls {}

impl ClusterCalls {
    pub(crate) fn new(_worker: &Rc<Worker>) -> Self {
        Self {}
    }
}

impl ClusterClient for ClusterCalls {
    fn send(
        &self,
        _cluster: &ResourceName,
        _request: http::Request<Bytes>,
        _limits: Limits,
    ) -> LocalFuture<'static, Result<Response, Error>> {
        Box::pin(async { Err(Error::Failed("not available yet".into())) })
    }
}
