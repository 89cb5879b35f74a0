//! The handle for sending one request on an upstream HTTP/2 connection.

use http2_proto::Client;
use proxy_config::compiled::Cluster;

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
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamOpener<'a> {
    pub(crate) client: &'a Client,
    pub(crate) limits: ResponseLimits,
}
