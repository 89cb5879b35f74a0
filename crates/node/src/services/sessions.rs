//! The node's side of `skein run`: the service socket, its sessions, and identifying callers.

mod callers;
mod hosting;
mod listener_owner;
mod peer;
mod quota;
mod session;
mod static_callers;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use proxy_config::compiled::TargetNode;
use proxy_server::{Callers, Identified, ServiceListeners};
use service_local::protocol::{NodeMessage, Refusal, RefusalKind};
use service_local::{Channel, SocketAddress};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::callers::CallerTable;
use self::quota::UserQuota;
use self::session::Session;
use self::static_callers::StaticCallers;
use crate::base::state::active_config::ActiveConfig;
use crate::services::certificates::CertificateKeeper;
use crate::services::instances::LocalInstances;

const MAX_SESSIONS_PER_USER: usize = 1024;
/// Root's sessions do not count, so that other users cannot lock it out.
const MAX_UNPRIVILEGED_SESSIONS: usize = 4096;
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The wait after `accept` fails, usually for lack of file descriptors.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The sessions of this node. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Sessions {
    callers: Arc<CallerTable>,
    bind_error: watch::Sender<Option<String>>,
}

/// What [`Sessions::run`] uses.
pub(crate) struct SessionHandles {
    pub(crate) socket: SocketAddress,
    pub(crate) node: TargetNode,
    pub(crate) active: watch::Receiver<Arc<ActiveConfig>>,
    pub(crate) listeners: watch::Receiver<Arc<ServiceListeners>>,
    pub(crate) certificates: CertificateKeeper,
    pub(crate) instances: LocalInstances,
}

impl Sessions {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Why the service socket is not open.
    pub(crate) fn problem(&self) -> Option<String> {
        self.bind_error.borrow().clone()
    }

    /// Serves the service socket. Dropping the future ends all sessions.
    pub(crate) async fn run(self, handles: SessionHandles) {
        let static_callers = StaticCallers {
            node: handles.node,
            active: handles.active.clone(),
            callers: Arc::clone(&self.callers),
        };
        let session = Session {
            active: handles.active,
            listeners: handles.listeners,
            certificates: handles.certificates,
            instances: handles.instances,
            callers: Arc::clone(&self.callers),
        };
        let serve = async {
            let listener = self.bind(&handles.socket, &session.active).await;
            accept(&listener, &session).await;
        };
        tokio::join!(serve, static_callers.run(), self.callers.settle());
    }

    async fn bind(
        &self,
        socket: &SocketAddress,
        active: &watch::Receiver<Arc<ActiveConfig>>,
    ) -> UnixListener {
        loop {
            let error = match socket.bind().await {
                Ok(listener) => {
                    self.bind_error.send_replace(None);
                    return listener;
                }
                Err(error) => error,
            };
            // Nodes without Services can share a machine without setting the flag.
            let has_services = !active.borrow().compiled.config.services.is_empty();
            let problem = has_services.then(|| {
                format!(
                    "failed to open the service socket {socket}: {error}; stop the process that \
                     holds it, or set --service-socket"
                )
            });
            if self.bind_error.send_replace(problem).is_none() && has_services {
                tracing::error!(%socket, %error, "failed to open the service socket");
            }
            sleep(BIND_RETRY_INTERVAL).await;
        }
    }
}

impl Callers for Sessions {
    fn identify(
        &self,
        client: SocketAddr,
        local: SocketAddr,
    ) -> BoxFuture<'_, Result<Identified, String>> {
        Box::pin(self.callers.identify(client, local))
    }
}

async fn accept(listener: &UnixListener, session: &Session) {
    let quota = UserQuota::<MAX_SESSIONS_PER_USER>::default();
    let unprivileged = Arc::new(Semaphore::new(MAX_UNPRIVILEGED_SESSIONS));
    let mut tasks = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = tasks.join_next() => continue,
        };
        let Ok((stream, _)) = accepted else {
            sleep(ACCEPT_RETRY_INTERVAL).await;
            continue;
        };
        let Some(uid) = client_uid(&stream) else {
            continue;
        };
        let mut channel = Channel::new(stream);
        let permits = (
            quota.of(uid).try_acquire_owned(),
            Arc::clone(&unprivileged).try_acquire_many_owned(u32::from(uid != 0)),
        );
        if permits.0.is_err() || permits.1.is_err() {
            let message = format!(
                "the node serves at most {MAX_SESSIONS_PER_USER} `skein run` processes per user, \
                 and {MAX_UNPRIVILEGED_SESSIONS} in all; stop some"
            );
            let refusal = Refusal::new(RefusalKind::Unavailable, message);
            let _ = channel.send(&NodeMessage::Refused(refusal));
            channel.close();
            continue;
        }
        let session = session.clone();
        tasks.spawn(async move {
            session.serve(channel, uid).await;
            drop(permits);
        });
    }
}

/// The client's user. A connection from this process is refused: it is proxied traffic, which must
/// not act as the node's user.
fn client_uid(stream: &UnixStream) -> Option<u32> {
    let credentials = stream.peer_cred().ok()?;
    let is_proxied = credentials.pid() == Some(std::process::id().cast_signed());
    (!is_proxied).then(|| credentials.uid())
}
