//! The server's side of `skein forward`: authorizes a login, and relays its connections to the proxy.
//!
//! The client port itself closes the connections of a login that is revoked.

use std::sync::Arc;

use control_api::forward::forwarding_server::{Forwarding, ForwardingServer};
use control_api::forward::{CheckResponse, OpenRequest, OpenResponse, Target};
use futures_util::stream::{self, BoxStream};
use lifecycle::Shutdown;
use mesh_identity::{Role, ServiceCredentials, unix_now};
use node_base::blocking;
use node_base::state::active_config::ActiveConfig;
use node_trust::identity::local::LocalIdentity;
use node_trust::identity::verifier::MeshCaller;
use prost::Message as _;
use proxy_config::authorization::Login;
use proxy_config::compiled::{Caller, Cluster, PortRef};
use proxy_server::{ForwardedConnection, ProxyServer};
use rpc::{MessageLimits, ResetOnShutdown};
use tls::service::{ServiceCertificates, ServiceId};
use tokio::sync::{Mutex, Semaphore, mpsc, watch};
use tonic::{Request, Response, Status, Streaming};

use crate::certificates::Issuer;

/// The forwarded connections of one server. Further ones are refused.
const CONNECTIONS_MAX: usize = 512;
const MESSAGES: MessageLimits = MessageLimits {
    request: 64 << 10,
    answer: 64 << 10,
};

/// The parts of a server that forwarding uses.
pub struct ForwardSources {
    pub proxy: Arc<ProxyServer>,
    pub active: watch::Receiver<Arc<ActiveConfig>>,
    pub tls: ServiceCertificates,
    pub issuer: Issuer,
    pub identity: LocalIdentity,
    pub shutdown: Shutdown,
}

/// Implements `skein.forward.v1.Forwarding`.
pub struct ForwardService {
    sources: ForwardSources,
    permits: Arc<Semaphore>,
    /// Issued on first use, and never saved.
    credentials: Mutex<Option<ServiceCredentials>>,
}

/// A login's request for a target, which every new config decides again.
struct Access {
    caller: MeshCaller,
    target: Target,
    active: watch::Receiver<Arc<ActiveConfig>>,
}

impl ForwardService {
    pub fn server(sources: ForwardSources) -> ForwardingServer<Self> {
        let service = Self {
            sources,
            permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            credentials: Mutex::default(),
        };
        ForwardingServer::new(service).with_limits(MESSAGES)
    }

    fn access(&self, caller: Option<&MeshCaller>, target: Target) -> Result<Access, Status> {
        let caller = caller.filter(|_| !self.sources.shutdown.is_requested());
        let unavailable = || Status::unavailable("skein: this server is starting or stopping");
        Ok(Access {
            caller: caller.ok_or_else(unavailable)?.clone(),
            target,
            active: self.sources.active.clone(),
        })
    }

    /// Gives the proxy a current certificate. Open connections outlast the previous one.
    async fn renew_certificate(&self) -> Result<(), Status> {
        let mut held = self.credentials.lock().await;
        let (issuer, identity) = (self.sources.issuer.clone(), self.sources.identity.clone());
        if held
            .as_ref()
            .is_none_or(|it| it.needs_renewal(&identity.trust(), unix_now()))
        {
            let issued = blocking::run(move || issuer.issue_forward(&identity)).await?;
            let (certificate, key) = (issued.certificate().pem(), issued.key().to_pem());
            let inserted = self
                .sources
                .tls
                .insert(ServiceId::Forward, certificate, &key);
            inserted.map_err(|error| Status::internal(error.to_string()))?;
            *held = Some(issued);
        }
        Ok(())
    }
}

impl Forwarding for ForwardService {
    type OpenStream = BoxStream<'static, Result<OpenResponse, Status>>;

    async fn check(&self, request: Request<Target>) -> Result<Response<CheckResponse>, Status> {
        let (_, extensions, target) = request.into_parts();
        self.access(extensions.get(), target)?.authorize()?;
        Ok(Response::new(CheckResponse {}))
    }

    async fn open(
        &self,
        request: Request<Streaming<OpenRequest>>,
    ) -> Result<Response<Self::OpenStream>, Status> {
        let (_, extensions, mut requests) = request.into_parts();
        let first = requests.message().await?;
        let target = first.and_then(|it| it.target).unwrap_or_default();
        if let Some(observer) = rpc::observer(&extensions) {
            observer.request(&target.encode_to_vec().into());
        }
        let mut access = self.access(extensions.get(), target)?;
        let cluster = access.authorize()?;
        let permit = Arc::clone(&self.permits).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "skein: this server already forwards {CONNECTIONS_MAX} connections; close some"
            ))
        })?;
        self.renew_certificate().await?;
        let connection = self.sources.proxy.forward(cluster).await;
        let (responses, mut queued) = mpsc::channel(1);
        // A task, because the response is not polled while the client does not read. It ends with
        // the call.
        tokio::spawn(async move {
            let _permit = permit;
            let result = tokio::select! {
                biased;
                () = responses.closed() => return,
                denial = access.lost() => Err(denial),
                result = relay(requests, connection, &responses) => result,
            };
            if let Err(status) = result {
                let _ = responses.send(Err(status)).await;
            }
        });
        let body: Self::OpenStream = Box::pin(stream::poll_fn(move |cx| queued.poll_recv(cx)));
        let mut response = Response::new(body);
        let reset = ResetOnShutdown(self.sources.shutdown.clone());
        response.extensions_mut().insert(reset);
        Ok(response)
    }
}

impl Access {
    /// Returns the cluster of the target's instances.
    fn authorize(&mut self) -> Result<Arc<Cluster>, Status> {
        let config = Arc::clone(&self.active.borrow_and_update().compiled.config);
        let (name, number) = (&self.target.service, self.target.port);
        let service = match name.parse() {
            Ok(Caller::Service(name)) => config.services.get(&name),
            _ => None,
        };
        let service = service.ok_or_else(|| {
            Status::not_found(format!(
                "there is no Service `{name:.127}`; see `skein services`"
            ))
        })?;
        let port = u16::try_from(number).ok().map(PortRef::Number);
        let Some(port) = port.and_then(|it| service.find_port(Some(&it))) else {
            let ports = &service.ports;
            let message = format!("the Service `{name}` has no port {number}; it has {ports:?}");
            return Err(Status::not_found(message));
        };
        let login = Login {
            name: self.caller.record.name.as_str(),
            is_name_granted: self.caller.is_name_granted(),
            is_admin: matches!(self.caller.record.role, Role::Admin | Role::Server),
        };
        match config
            .policy
            .admit_login(login, &service.name, port.as_called())
        {
            Ok(()) => Ok(Arc::clone(&port.outbound)),
            Err(reason) => Err(Status::permission_denied(format!(
                "the login `{}` may not forward to port {number} of `{name}`: {reason}",
                login.name
            ))),
        }
    }

    /// Completes when a config no longer permits it.
    async fn lost(&mut self) -> Status {
        while self.active.changed().await.is_ok() {
            if let Err(denial) = self.authorize() {
                return denial;
            }
        }
        Status::unavailable("this server is stopping")
    }
}

/// Passes chunks both ways until the proxy ends the connection, or the client aborts it.
async fn relay(
    mut requests: Streaming<OpenRequest>,
    connection: ForwardedConnection,
    responses: &mpsc::Sender<Result<OpenResponse, Status>>,
) -> Result<(), Status> {
    let ForwardedConnection {
        to_instance,
        mut from_instance,
    } = connection;
    let upload = async {
        while let Ok(Some(request)) = requests.message().await {
            // If the instance has stopped reading, its response still counts.
            let _ = to_instance.send(request.data).await;
        }
    };
    let download = async {
        while let Some(data) = from_instance.recv().await {
            let data = data.map_err(|error| Status::unavailable(error.to_string()))?;
            let _ = responses.send(Ok(OpenResponse { data })).await;
        }
        Ok::<_, Status>(())
    };
    tokio::select! {
        () = upload => Err(Status::cancelled("the client aborted the connection")),
        result = download => result,
    }
}
