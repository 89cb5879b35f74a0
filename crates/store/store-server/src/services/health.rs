//! The gRPC health service (`grpc.health.v1`), which etcd also serves for load balancers.
//!
//! It reports only whether this node's store is running and not corrupt. `Maintenance.Status`
//! reports whether the cluster has a quorum. The two messages are defined here, without a `.proto`
//! file.

use futures_util::{Stream, stream};
use lifecycle::Shutdown;
use rpc::{Answering, Call, MessageLimits, Service};
use store_raft::{Integrity, RaftStatus, Role, Store};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::request::write_id::add_position;

const SERVING: i32 = 1;
const NOT_SERVING: i32 = 2;
/// Sent by `Watch` only; `Check` returns an error instead.
const SERVICE_UNKNOWN: i32 = 3;

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct HealthCheckRequest {
    /// As in etcd, only the empty name is known, and it stands for the whole port.
    #[prost(string, tag = "1")]
    pub(crate) service: String,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    pub(crate) status: i32,
}

#[derive(Clone)]
pub(crate) struct HealthService {
    store: Store,
    status: watch::Receiver<RaftStatus>,
    integrity: watch::Receiver<Integrity>,
    shutdown: Shutdown,
}

impl HealthService {
    pub(crate) fn new(store: Store, shutdown: Shutdown) -> Self {
        Self {
            status: store.status_watch(),
            integrity: store.integrity(),
            store,
            shutdown,
        }
    }

    fn current_status(&mut self) -> i32 {
        let stopped = self.status.borrow_and_update().role == Role::Stopped;
        let is_corrupt = self.integrity.borrow_and_update().corruption.is_some();
        if stopped || is_corrupt || self.shutdown.is_requested() {
            NOT_SERVING
        } else {
            SERVING
        }
    }

    async fn check(
        mut self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        if !request.get_ref().service.is_empty() {
            return Err(Status::not_found("unknown service"));
        }
        let status = self.current_status();
        let mut response = Response::new(HealthCheckResponse { status });
        add_position(&self.store, response.metadata_mut());
        Ok(response)
    }

    /// Streams the current status and then each change, until the client leaves or the node shuts
    /// down.
    fn watch(
        self,
        service: &str,
    ) -> impl Stream<Item = Result<HealthCheckResponse, Status>> + use<> {
        let is_known = service.is_empty();
        stream::unfold((self, None), move |(mut health, last_sent)| async move {
            loop {
                let status = if is_known {
                    health.current_status()
                } else {
                    SERVICE_UNKNOWN
                };
                if last_sent != Some(status) {
                    let response = Ok(HealthCheckResponse { status });
                    return Some((response, (health, Some(status))));
                }
                if health.shutdown.is_requested() {
                    return None;
                }
                let changed = tokio::select! {
                    changed = health.status.changed() => changed,
                    changed = health.integrity.changed() => changed,
                    () = health.shutdown.requested() => Ok(()),
                };
                changed.ok()?;
            }
        })
    }
}

impl Service for HealthService {
    const NAME: &'static str = "grpc.health.v1.Health";

    fn call(&self, call: Call) -> Answering {
        let (health, limits) = (self.clone(), MessageLimits::default());
        match rpc::method(&call) {
            "Check" => rpc::unary(call, limits, move |request| health.check(request)),
            "Watch" => {
                let watch = move |request: Request<HealthCheckRequest>| {
                    let statuses = health.watch(&request.get_ref().service);
                    std::future::ready(Ok(Response::new(statuses)))
                };
                rpc::answers_stream(call, limits, watch)
            }
            _ => rpc::no_such_method(&call),
        }
    }
}
