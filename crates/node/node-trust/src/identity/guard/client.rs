//! The guard of the client port. It identifies the caller, applies the policy, and maps identities
//! of the mesh to etcd users.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use admin::Access;
use control_api::report::{Parameter, QueryRequest};
use mesh_identity::{Role, SpiffeId};
use node_base::state::store::StoreHandle;
use prost::Message as _;
use rpc::{Answering, Call, CommonName, Handler, MessageLimits, Revoked};
use store_server::{Operation, reject};
use tls::ClientIdentity;
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic::{Code, Status};

use super::policy::{self, Denial, Principal, Route};
use crate::identity::local::LocalIdentity;
use crate::identity::verifier::{MeshCaller, Verdict, Verifier};
use crate::identity::{errors, users};

/// The headers that can carry an etcd token, in gRPC or JSON.
const TOKEN_HEADERS: [&str; 3] = ["token", "authorization", "grpc-metadata-token"];

/// How long a call waits for a starting server to load its users.
const READY_TIMEOUT: Duration = Duration::from_secs(3);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

static ROOT: LazyLock<CommonName> = LazyLock::new(|| CommonName(users::ROOT.into()));
static VIEWER: LazyLock<CommonName> = LazyLock::new(|| CommonName(users::VIEWER.into()));

/// Passes permitted calls to the services of their route.
#[derive(Clone)]
pub struct ClientGuard {
    pub verifier: Verifier,
    pub local: LocalIdentity,
    pub store: StoreHandle,
    /// Must authenticate every call that is not open, also before the store is.
    pub store_services: Arc<dyn Handler>,
    pub direct_services: Arc<dyn Handler>,
}

impl ClientGuard {
    fn admit_identity(&self, caller: MeshCaller, mut call: Call) -> Answering {
        let role = caller.role();
        rpc::identify_client(caller.record.name.as_str());
        if let Some(observer) = rpc::observer(call.extensions()) {
            observer.identity(caller.record.name.as_str());
        }
        call.extensions_mut().insert(caller);
        self.admit(Principal::Mesh(role), call)
    }

    fn admit(&self, principal: Principal, mut call: Call) -> Answering {
        let route = match policy::route(principal, Operation::at(call.uri().path())) {
            Ok(route) => route,
            Err(denial) => return reject(call, denial_status(denial)),
        };
        if route == Route::Store {
            let is_root = matches!(principal, Principal::Mesh(Role::Server | Role::Admin));
            // Without authentication, the store would let these callers do anything.
            if !is_root && !self.is_auth_enabled() {
                return Box::pin(self.clone().admit_when_ready(principal, call));
            }
            if let Principal::Mesh(_) = principal {
                let user = if is_root { &ROOT } else { &VIEWER };
                call.extensions_mut().insert(CommonName::clone(user));
            }
        }
        self.dispatch(route, call)
    }

    /// etcd's Go client writes to a restarted server as soon as its port is open, and does not retry.
    async fn admit_when_ready(self, principal: Principal, call: Call) -> Response<Body> {
        let wait =
            rpc::response_timeout(call.headers()).map_or(READY_TIMEOUT, |it| it.min(READY_TIMEOUT));
        let deadline = Instant::now() + wait;
        while !self.is_auth_enabled() {
            if Instant::now() >= deadline || self.store.state().stop_reason().is_some() {
                return reject(call, errors::not_ready()).await;
            }
            sleep(READY_POLL_INTERVAL).await;
        }
        self.admit(principal, call).await
    }

    fn dispatch(&self, route: Route, call: Call) -> Answering {
        match route {
            Route::Store => self.store_services.handle(call),
            Route::Direct => self.direct_services.handle(call),
            Route::StatusViews => {
                let services = Arc::clone(&self.direct_services);
                Box::pin(async move {
                    match restrict_view(call).await {
                        Ok(call) => services.handle(call).await,
                        Err(status) => status.into_http(),
                    }
                })
            }
        }
    }

    /// A removed server has stale data and a retired CA key, so it sends its clients elsewhere. It
    /// still reports its status to itself.
    fn handle_after_removal(&self, call: Call) -> Answering {
        let id = rpc::peer(call.extensions()).and_then(|peer| peer.uri.parse::<SpiffeId>().ok());
        let is_own = id.is_some_and(|id| id.id == self.local.profile().id);
        if is_own && policy::is_status(Operation::at(call.uri().path())) {
            return self.dispatch(Route::Direct, call);
        }
        let message = "this server was removed from the mesh";
        reject(call, errors::error(Code::Unavailable, message))
    }

    fn is_auth_enabled(&self) -> bool {
        let store = self.store.get();
        store.is_some_and(|store| store.image().auth().is_enabled())
    }
}

impl Handler for ClientGuard {
    fn handle(&self, call: Call) -> Answering {
        if self.local.is_removed() {
            return self.handle_after_removal(call);
        }
        if let Some(route) = policy::open_route(Operation::at(call.uri().path())) {
            return self.dispatch(route, call);
        }
        let Some(peer) = rpc::peer(call.extensions()) else {
            return self.admit(principal_without_identity(&call), call);
        };
        match self.verifier.verify(peer) {
            Verdict::Registered(caller) => self.admit_identity(caller, call),
            Verdict::ListedServer => self.admit(Principal::Mesh(Role::Server), call),
            Verdict::Rejected => reject(call, errors::removed()),
            Verdict::Unknown(id) => {
                let (guard, peer) = (self.clone(), peer.clone());
                Box::pin(async move {
                    let found = guard.verifier.look_up(&id, &peer).await;
                    match found.and_then(|caller| caller.ok_or_else(errors::removed)) {
                        Ok(caller) => guard.admit_identity(caller, call).await,
                        Err(status) => reject(call, status).await,
                    }
                })
            }
        }
    }

    fn revoked(&self, client: &ClientIdentity) -> Option<Revoked> {
        let peer = client.certificate()?.clone();
        Some(Box::pin(self.verifier.clone().rejected(peer)))
    }
}

fn principal_without_identity(call: &Call) -> Principal {
    let client = call.extensions().get::<ClientIdentity>();
    let has_header = |name: &&str| call.headers().contains_key(*name);
    if client.is_some_and(ClientIdentity::has_file_certificate) {
        Principal::FileCertificate
    } else if TOKEN_HEADERS.iter().any(has_header) {
        Principal::Token
    } else {
        Principal::Anonymous
    }
}

/// Checks which view a query asks for, and keeps the config out of it.
async fn restrict_view(call: Call) -> Result<Call, Status> {
    let (call, encoded) = rpc::peek_request(call, MessageLimits::default().request).await?;
    if let Some(observer) = rpc::observer(call.extensions()) {
        observer.request(&encoded);
    }
    let mut query = QueryRequest::decode(encoded).map_err(errors::invalid)?;
    if Access::for_view(&query.view) > Access::Status {
        return Err(errors::error(Code::PermissionDenied, admin::VIEW_DENIED));
    }
    let restriction = Access::restriction(&query.view);
    query
        .parameters
        .extend(restriction.map(|(name, value)| Parameter { name, value }));
    Ok(rpc::replace_request(call, &query))
}

fn denial_status(denial: Denial) -> Status {
    match denial {
        Denial::NoCredentials => errors::error(
            Code::Unauthenticated,
            "this mesh requires credentials; run `skein login`, or pass --data-dir on a node; \
             `skein env` prints the settings for etcdctl",
        ),
        Denial::NeedsIdentity => errors::error(
            Code::PermissionDenied,
            "this call needs a certificate of the mesh, not an etcd user; run `skein login`, or \
             pass --data-dir on a server",
        ),
        Denial::Role(role) => errors::error(
            Code::PermissionDenied,
            format_args!(
                "permission denied for the role {role}; log in with an admin token, or pass \
                 --data-dir on a server"
            ),
        ),
        Denial::AuthRequired => errors::error(
            Code::FailedPrecondition,
            "authentication cannot be disabled in a mesh with the built-in CA",
        ),
    }
}
