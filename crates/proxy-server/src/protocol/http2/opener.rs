//! The handle for sending one request on an upstream HTTP/2 connection.

use std::rc::Rc;

use bytes::Bytes;
use h2::client::SendRequest;
use proxy_config::compiled::Cluster;

use super::guard::Guard;

/// The limits of a response head. `bytes` also limits trailers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ResponseLimits {
    pub(crate) bytes: usize,
    pub(crate) fields: usize,
}

impl ResponseLimits {
    pub(crate) fn for_cluster(cluster: &Cluster) -> Self {
        Self {
            bytes: cluster.http_options.max_head_bytes,
            fields: cluster.http_options.max_head_fields,
        }
    }
}

/// Opens one stream.
#[derive(Debug)]
pub(crate) struct StreamOpener {
    pub(crate) send: SendRequest<Bytes>,
    pub(crate) guard: Rc<Guard>,
    pub(crate) limits: ResponseLimits,
}
