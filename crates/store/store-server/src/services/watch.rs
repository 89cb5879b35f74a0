//! etcd's Watch service.
//!
//! Each stream has a [`Session`], which its connection polls, so a client that does not read blocks
//! only its own session. The generated server is not used, because it would encode every event
//! again for every watcher.

use std::sync::Arc;

use futures_util::stream::{self, BoxStream, StreamExt};
use rpc::{Answering, Call, Service, TrackedResponseBody};
use store_api::etcdserverpb::WatchRequest;
use tonic::body::Body;
use tonic::server::{Grpc, StreamingService};
use tonic::{Request, Response, Status, Streaming};

use crate::auth::guard::caller_of;
use crate::limits::{Limits, REQUEST_SLACK};
use crate::read::Reader;
use crate::request::header::HeaderBuilder;
use crate::request::require_leader;
use crate::watch::context::WatchContext;
use crate::watch::frame::{Frame, WatchCodec};
use crate::watch::hub::WatchHub;
use crate::watch::session::Session;

/// The Watch service of the client port. Clones share the hub.
#[derive(Clone)]
pub(crate) struct WatchService {
    context: Arc<WatchContext>,
}

impl WatchService {
    pub(crate) fn new(
        hub: Arc<WatchHub>,
        reader: Option<Reader>,
        headers: HeaderBuilder,
        limits: Limits,
    ) -> Self {
        Self {
            context: Arc::new(WatchContext {
                hub,
                reader,
                headers,
                limits,
            }),
        }
    }
}

/// The service's only method.
struct OpenSession(Arc<WatchContext>);

impl StreamingService<WatchRequest> for OpenSession {
    type Response = Frame;
    type ResponseStream = BoxStream<'static, Result<Frame, Status>>;
    type Future = std::future::Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<WatchRequest>>) -> Self::Future {
        if let Err(refusal) = rpc::admit_stream() {
            return std::future::ready(Err(refusal));
        }
        let requires_leader = require_leader::is_required(request.metadata().as_ref());
        let caller = caller_of(&request);
        let observer = rpc::observer(request.extensions()).cloned();
        let requests = request.into_inner().boxed();
        let mut session = Session::open(self.0.clone(), requests, caller, requires_leader);
        session.observer = observer;
        let frames = stream::unfold(Some(Box::new(session)), async |session| {
            let mut session = session?;
            match session.next_frame().await {
                Ok(frame) => Some((Ok(frame), Some(session))),
                Err(status) => Some((Err(status), None)),
            }
        });
        std::future::ready(Ok(Response::new(frames.boxed())))
    }
}

impl Service for WatchService {
    const NAME: &'static str = "etcdserverpb.Watch";

    fn call(&self, call: Call) -> Answering {
        if rpc::method(&call) != "Watch" {
            return rpc::no_such_method(&call);
        }
        let context = self.context.clone();
        Box::pin(async move {
            let limit = context.limits.request_bytes + REQUEST_SLACK;
            let mut grpc = Grpc::new(WatchCodec).apply_max_message_size_config(Some(limit), None);
            let call = rpc::decompressed(call, limit);
            let response = grpc.streaming(OpenSession(context), call).await;
            response.map(TrackedResponseBody).map(Body::new)
        })
    }
}
