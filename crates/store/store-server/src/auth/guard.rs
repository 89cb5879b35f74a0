//! The guard in front of every service of the client port.
//!
//! Key permissions are checked where the keys are: on the image that serves a read, and in apply
//! for a write. Everything else is checked here, when the call starts and again when its message
//! has arrived.

use std::sync::Arc;

use http_body_util::BodyExt;
use rpc::{Answering, Call, Handler, Services};
use store_api::errors;
use store_api::verdict::Proposed;
use store_mvcc::Caller;
use tonic::body::Body;
use tonic::{Request, Status};

use crate::auth::authorizer::Authorizer;
use crate::corruption;
use crate::methods::{MethodFlag, MethodPolicy};
use crate::request::require_leader::RequireLeader;
use crate::request::write_id::add_position;

/// The caller of a request that came through the client port.
pub fn caller_of<T>(request: &Request<T>) -> Caller {
    // A call that skipped authentication is anonymous.
    let caller = request.extensions().get::<Caller>();
    caller.cloned().unwrap_or_default()
}

/// Services behind the checks for a leader, for corruption and for authorization. Cheap to clone.
#[derive(Clone)]
pub(crate) struct GuardedServices(Arc<Inner>);

struct Inner {
    services: Services,
    authorizer: Authorizer,
    require_leader: RequireLeader,
}

impl Inner {
    fn handle_authorized(&self, method: MethodPolicy, call: Call) -> Answering {
        let is_long_lived = method.has(MethodFlag::LongLived);
        let hold = is_long_lived.then(|| self.authorizer.hold_token(call.headers()));
        let responding = self.services.handle(call);
        let Some(hold) = hold.flatten() else {
            return responding;
        };
        Box::pin(async move {
            let response = responding.await;
            // The response body owns the hold through this closure.
            let holding = move |status: Status| {
                let _hold = &hold;
                status
            };
            response.map(|body| Body::new(body.map_err(holding)))
        })
    }
}

impl GuardedServices {
    pub(crate) fn new(
        services: Services,
        authorizer: Authorizer,
        require_leader: RequireLeader,
    ) -> Self {
        Self(Arc::new(Inner {
            services,
            authorizer,
            require_leader,
        }))
    }

    /// Whether there is a gRPC service for `call`.
    pub(crate) fn contains(&self, call: &Call) -> bool {
        self.0.services.contains(call)
    }

    /// Handles a call that has a leader, or requires none.
    fn admit(&self, call: Call) -> Answering {
        let inner = &self.0;
        let method = MethodPolicy::at(call.uri().path());
        if let Err(status) = corruption::check_method(inner.authorizer.store(), method) {
            return rpc::reject(status);
        }
        let requirement = method.requirement;
        // The common case with auth disabled needs no asynchronous check.
        if inner.authorizer.allows_anonymous(requirement, &call) {
            return inner.services.handle(call);
        }
        let inner = Arc::clone(inner);
        Box::pin(async move {
            match inner.authorizer.authorize_call(requirement, call).await {
                Ok(call) => inner.handle_authorized(method, call).await,
                Err(status) => status.into_http(),
            }
        })
    }
}

impl Handler for GuardedServices {
    fn handle(&self, call: Call) -> Answering {
        if !self.0.require_leader.is_unmet(call.headers()) {
            return self.admit(call);
        }
        let (guarded, found_leader) = (self.clone(), self.0.require_leader.hold(&call));
        Box::pin(async move {
            if found_leader.await {
                return guarded.admit(call).await;
            }
            let mut status = Proposed::No.mark(errors::no_leader());
            // A client may send its write all the same, to wait for a leader here.
            add_position(guarded.0.authorizer.store(), status.metadata_mut());
            rpc::reject(status).await
        })
    }
}
