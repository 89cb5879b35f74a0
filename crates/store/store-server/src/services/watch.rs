//! etcd's Watch service.
//!
//! Each stream has a [`Session`], which its connection polls, so a client that does not read blocks
//! only its own session. The generated server is not used, because it would encode every event
//! again for every watcher.

use std::sync::Arc;

use futures_util::stream::{self, Stream, StreamExt};
use rpc::{Answering, Call, MessageLimits, Observer, Service};
use store_api::etcdserverpb::WatchRequest;
use tonic::{Request, Response, Status, Streaming};

use crate::auth::guard::caller_of;
use crate::limits::{Limits, REQUEST_SLACK};
use crate::read::Reader;
use crate::request::header::HeaderBuilder;
use crate::request::require_leader;
use crate::watch::context::WatchContext;
use crate::watch::frame::Frame;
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

/// The responses of a new session.
fn open_session(
    context: Arc<WatchContext>,
    request: Request<Streaming<WatchRequest>>,
    observer: Option<Observer>,
) -> Result<Response<impl Stream<Item = Result<Frame, Status>>>, Status> {
    rpc::admit_stream()?;
    let requires_leader = require_leader::is_required(request.metadata().as_ref());
    let caller = caller_of(&request);
    let requests = request.into_inner().boxed();
    let mut session = Session::open(context, requests, caller, requires_leader);
    session.observer = observer;
    let frames = stream::unfold(Some(Box::new(session)), async |session| {
        let mut session = session?;
        match session.next_frame().await {
            Ok(frame) => Some((Ok(frame), Some(session))),
            Err(status) => Some((Err(status), None)),
        }
    });
    Ok(Response::new(frames))
}

impl Service for WatchService {
    const NAME: &'static str = "etcdserverpb.Watch";

    fn call(&self, mut call: Call) -> Answering {
        if rpc::method(&call) != "Watch" {
            return rpc::no_such_method(&call);
        }
        let context = self.context.clone();
        let limits = MessageLimits {
            request: context.limits.request_bytes + REQUEST_SLACK,
            answer: usize::MAX,
        };
        // The session reports its denials itself, with their keys.
        let observer = call.extensions_mut().remove::<Observer>();
        rpc::both_stream(call, limits, move |request| {
            std::future::ready(open_session(context, request, observer))
        })
    }
}
