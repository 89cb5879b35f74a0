//! The gRPC service.

use std::sync::Arc;

use futures_util::TryStreamExt;
use futures_util::stream::{once, try_unfold};
use prometheus_client::registry::Registry;
use rpc::{Answering, Call, MessageLimits};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, Streaming};

use crate::clients::{ClientStatus, Clients};
use crate::discovery::{DeltaDiscoveryRequest, DiscoveryRequest};
use crate::metrics::Metrics;
use crate::source::Source;
use crate::stream::{ClientStream, Shared};
use crate::wire::WireRequest;

/// Open streams of one server. At the limit, new ones are refused.
const STREAMS_MAX: usize = 10_000;

/// The aggregated discovery service. Clones share their clients.
#[derive(Clone)]
pub struct Server {
    shared: Arc<Shared>,
    streams: Arc<Semaphore>,
}

impl Server {
    /// Creates a server for the resources of `source`.
    pub fn new(source: Arc<dyn Source>) -> Self {
        let metrics = Metrics::default();
        Self {
            shared: Arc::new(Shared {
                source,
                clients: Clients::new(metrics.clients.clone()),
                metrics,
            }),
            streams: Arc::new(Semaphore::new(STREAMS_MAX)),
        }
    }

    /// The admitted clients, in the order in which they connected.
    pub fn clients(&self) -> Vec<ClientStatus> {
        self.shared.clients.list()
    }

    /// Adds the server's metrics to `registry`.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.shared.metrics.register(registry);
    }

    fn serve<R: WireRequest>(&self, call: Call) -> Answering {
        let Ok(permit) = self.streams.clone().try_acquire_owned() else {
            return rpc::reject(Status::resource_exhausted(format!(
                "this node has {STREAMS_MAX} xDS streams already; connect to another node"
            )));
        };
        let (shared, address) = (self.shared.clone(), rpc::client_address());
        // The response headers do not wait for admission, because some clients send their first
        // request only after them.
        let handler = move |call: Request<Streaming<R>>| async move {
            let opened = once(ClientStream::open(shared, call, address, permit));
            let responses = opened.map_ok(|stream| {
                try_unfold(stream, |mut stream| async move {
                    let response = stream.next().await?;
                    Ok::<_, Status>(response.map(|response| (response, stream)))
                })
            });
            Ok(Response::new(responses.try_flatten()))
        };
        rpc::both_stream(call, MessageLimits::default(), handler)
    }
}

impl rpc::Service for Server {
    const NAME: &'static str = "envoy.service.discovery.v3.AggregatedDiscoveryService";

    fn call(&self, call: Call) -> Answering {
        match rpc::method(&call) {
            "StreamAggregatedResources" => self.serve::<DiscoveryRequest>(call),
            "DeltaAggregatedResources" => self.serve::<DeltaDiscoveryRequest>(call),
            _ => rpc::no_such_method(&call),
        }
    }
}

#[cfg(test)]
mod tests;
