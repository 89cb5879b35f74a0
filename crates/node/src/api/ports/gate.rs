//! What one gRPC port answers before the store is open to it, and what from then on.
//!
//! Owns the change from one to the other. A peer is told at once that it must ask another node; a
//! client's call waits first, as long as it would for a leader: most stores open, and most meshes form, within that.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rpc::{Answer, Answering, Call, MessageLimits, Services};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::http;

use crate::runtime::parts::Parts;
use crate::state::store::StoreState;

/// What one port answers. A clone is the same port.
#[derive(Clone)]
pub(super) struct Port {
    parts: Arc<Parts>,
    /// What needs no store.
    always: Arc<Services>,
    /// Everything, once the store is open...
    all: Arc<OnceLock<Arc<dyn Answer>>>,
    /// ...which this tells those who wait.
    opened: watch::Sender<bool>,
    /// How long a call waits for that, unless its caller waits less. Then the client asks another node.
    wait: Duration,
}

impl Port {
    /// A port for peers, which answers nothing yet.
    pub(super) fn for_peers(parts: Arc<Parts>) -> Self {
        Self {
            parts,
            always: Arc::default(),
            all: Arc::default(),
            opened: watch::Sender::new(false),
            wait: Duration::ZERO,
        }
    }

    /// A port for clients, which answers only what `always` can.
    pub(super) fn for_clients(parts: Arc<Parts>, always: Services) -> Self {
        Self {
            wait: parts.options.limits.leader_wait,
            always: Arc::new(always),
            ..Self::for_peers(parts)
        }
    }

    /// From now on answers with `services`, on connections that are open already, too.
    pub(super) fn open(&self, services: Arc<dyn Answer>) {
        // A port opens once: the store does.
        let _ = self.all.set(services);
        self.opened.send_replace(true);
    }

    /// Answers a call that needs no store, unless there is one when all of the call is there: it knows who may.
    async fn answer_early(self, call: Call) -> http::Response<Body> {
        match rpc::whole(call, MessageLimits::default().request).await {
            Ok(call) => match self.all.get() {
                Some(services) => services.answer(call).await,
                None => self.always.answer(call).await,
            },
            Err(status) => status.into_http(),
        }
    }

    /// Answers a call that came before the store was open.
    async fn wait(self, call: Call) -> http::Response<Body> {
        let (mut opened, mut states) = (self.opened.subscribe(), self.parts.store.subscribe());
        let told = rpc::answer_within(call.headers());
        let wait = told.map_or(self.wait, |told| told.min(self.wait));
        tokio::select! {
            _ = opened.wait_for(|opened| *opened) => {}
            _ = states.wait_for(|state| matches!(state, StoreState::Failed(_))) => {}
            () = tokio::time::sleep(wait) => {}
        }
        match self.all.get() {
            Some(services) => services.answer(call).await,
            None => self.refuse(&call),
        }
    }

    fn refuse(&self, call: &Call) -> http::Response<Body> {
        let status = self.parts.store.borrow().refusal();
        let kind = call.headers().get(http::header::CONTENT_TYPE);
        let grpc = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        if grpc {
            return status.into_http();
        }
        let mut response = http::Response::new(Body::new(status.message().to_owned()));
        *response.status_mut() = http::StatusCode::SERVICE_UNAVAILABLE;
        response
    }
}

impl Answer for Port {
    fn answer(&self, call: Call) -> Answering {
        match self.all.get() {
            Some(services) => services.answer(call),
            None if self.always.have(&call) => Box::pin(self.clone().answer_early(call)),
            None if is_quorum_probe(&call) => Box::pin(std::future::ready(self.refuse(&call))),
            None => Box::pin(self.clone().wait(call)),
        }
    }
}

/// A health check that requires a leader: clients select an endpoint by it, so it must not wait.
fn is_quorum_probe(call: &Call) -> bool {
    call.uri().path() == "/grpc.health.v1.Health/Check" && call.headers().contains_key("hasleader")
}
