//! Holds back or rejects the calls on a gRPC port until the store is open.
//!
//! A peer's call fails immediately, so that it tries another node. A client's call first waits as
//! long as it would for a leader, which is enough for most stores to open and most meshes to form.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rpc::{Answering, Call, Handler, MessageLimits, Services};
use store_server::Operation;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::http;

use crate::state::store::{StoreHandle, StoreState};

/// The request handler of one port. Clones share the state.
#[derive(Clone)]
pub struct Gate {
    store: StoreHandle,
    /// The services that work without the store.
    storeless: Arc<Services>,
    /// All services; set once the store is open.
    services: Arc<OnceLock<Arc<dyn Handler>>>,
    /// Wakes waiting calls when `services` is set.
    opened: watch::Sender<bool>,
    /// How long a call waits for the store, unless its own deadline is shorter.
    wait: Duration,
}

impl Gate {
    /// A gate that rejects all calls except those of `storeless` until it is opened.
    pub fn for_peers(store: StoreHandle, storeless: Services) -> Self {
        Self {
            store,
            storeless: Arc::new(storeless),
            services: Arc::default(),
            opened: watch::Sender::new(false),
            wait: Duration::ZERO,
        }
    }

    /// A gate that serves only `storeless` until it is opened.
    pub fn for_clients(store: StoreHandle, storeless: Services, wait: Duration) -> Self {
        Self {
            wait,
            ..Self::for_peers(store, storeless)
        }
    }

    /// Routes all further calls to `services`, including those on existing connections.
    pub fn open(&self, services: Arc<dyn Handler>) {
        // The store opens only once.
        let _ = self.services.set(services);
        self.opened.send_replace(true);
    }

    /// Handles a call that needs no store. If the store has opened by the time the request is
    /// complete, the call goes to the full services, which authenticate it.
    async fn handle_storeless(self, call: Call) -> http::Response<Body> {
        match rpc::buffer_request(call, MessageLimits::default().request).await {
            Ok(call) => match self.services.get() {
                Some(services) => services.handle(call).await,
                None => self.storeless.handle(call).await,
            },
            Err(status) => status.into_http(),
        }
    }

    /// Handles a call that arrived before the store was open.
    async fn handle_when_open(self, call: Call) -> http::Response<Body> {
        let (mut opened, mut states) = (self.opened.subscribe(), self.store.subscribe());
        let deadline = rpc::response_timeout(call.headers());
        let wait = deadline.map_or(self.wait, |deadline| deadline.min(self.wait));
        tokio::select! {
            _ = opened.wait_for(|opened| *opened) => {}
            _ = states.wait_for(|state| matches!(state, StoreState::Failed(_))) => {}
            () = tokio::time::sleep(wait) => {}
        }
        match self.services.get() {
            Some(services) => services.handle(call).await,
            None => self.refuse(&call),
        }
    }

    fn refuse(&self, call: &Call) -> http::Response<Body> {
        let status = self.store.state().unavailable();
        // JSON clients, such as Patroni, try another server only if the error has etcd's format.
        let path = call.uri().path();
        if path == "/version" || matches!(Operation::at(path), Operation::Method { .. }) {
            return store_server::rejection(call, status);
        }
        let mut response = http::Response::new(Body::new(status.message().to_owned()));
        *response.status_mut() = http::StatusCode::SERVICE_UNAVAILABLE;
        response
    }
}

impl Handler for Gate {
    fn handle(&self, call: Call) -> Answering {
        match self.services.get() {
            Some(services) => services.handle(call),
            None if self.storeless.contains(&call) => Box::pin(self.clone().handle_storeless(call)),
            None if is_quorum_probe(&call) => Box::pin(std::future::ready(self.refuse(&call))),
            None => Box::pin(self.clone().handle_when_open(call)),
        }
    }
}

/// A health check that requires a leader: clients select an endpoint by it, so it must not wait.
fn is_quorum_probe(call: &Call) -> bool {
    call.uri().path() == "/grpc.health.v1.Health/Check" && call.headers().contains_key("hasleader")
}
