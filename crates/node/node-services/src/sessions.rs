//! The node's side of `skein run` and `skein docker`: the service socket and its sessions.
//!
//! | module | responsibility |
//! |---|---|
//! | `session`, `request`, `peer`, `quota` | A session's life cycle, messages and limits |
//! | `hosting`, `trial`, `drain` | Its instance, the test of a new release, and the wait for streams |
//! | `settings_feed` | Its Settings |
//! | `workload`, `socket_reserve`, `resumption` | A session with a network namespace |
//! | `callers`, `static_callers`, `listener_owner` | Who owns a socket of the machine's network |
//! | `keys_port` | The connections of services to the store |
//! | `warnings`, `hazards`, `resolver_check` | Problems that the user has to fix |

mod callers;
mod drain;
mod hazards;
mod hosting;
mod keys_port;
mod listener_owner;
mod peer;
mod quota;
mod request;
mod resolver_check;
mod resumption;
mod session;
mod settings_feed;
mod socket_reserve;
mod static_callers;
mod trial;
mod warnings;
mod workload;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use node_base::blocking;
use node_base::state::active_config::ActiveConfig;
use proxy_config::compiled::TargetNode;
use proxy_server::{Callers, Identified, TcpCallee};
use service_local::protocol::{Refusal, RefusalKind};
use service_local::{Channel, SocketAddress};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::callers::CallerTable;
pub(crate) use self::hazards::open_port;
use self::keys_port::{Connections, KeysPort};
use self::quota::UserQuota;
use self::session::{Client, Session};
use self::static_callers::StaticCallers;
pub(crate) use self::warnings::{Origin, Warnings};
use crate::catalog::Catalog;
use crate::certificates::CertificateKeeper;
use crate::instances::LocalInstances;
use crate::keys::copies::Copies;
use crate::keys::followers::Followers;
use crate::keys::relay::NodeIdentity;
use crate::settings::LocalSettings;

const MAX_SESSIONS_PER_USER: usize = 1024;
/// Root's sessions do not count, so that other users cannot lock it out.
const MAX_UNPRIVILEGED_SESSIONS: usize = 4096;
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The wait after `accept` fails, usually for lack of file descriptors.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The sessions of this node. Clones share them.
#[derive(Clone, Default)]
pub struct Sessions {
    callers: Arc<CallerTable>,
    keys: Arc<KeysPort>,
    bind_error: watch::Sender<Option<String>>,
}

/// What [`Sessions::run`] uses.
pub struct SessionHandles {
    pub socket: SocketAddress,
    pub node: TargetNode,
    pub catalog: Catalog,
    /// The node's DNS server.
    pub dns: Option<SocketAddr>,
    pub certificates: CertificateKeeper,
    pub instances: LocalInstances,
    pub identity: NodeIdentity,
    pub(crate) copies: Copies,
    pub settings: LocalSettings,
}

impl Sessions {
    pub fn new() -> Self {
        Self::default()
    }

    /// Why the service socket or the keys port is not open.
    pub(crate) fn problem(&self) -> Option<String> {
        self.bind_error
            .borrow()
            .clone()
            .or_else(|| self.keys.problem())
    }

    pub fn warnings(&self) -> &Warnings {
        &self.callers.warnings
    }

    pub(crate) fn followers(&self) -> Followers {
        self.callers.followers.clone()
    }

    /// Serves the service socket. Dropping the future ends all sessions.
    pub async fn run(self, handles: SessionHandles) {
        let static_callers = StaticCallers {
            node: handles.node,
            active: handles.catalog.active.clone(),
            callers: Arc::clone(&self.callers),
        };
        let keys = self.keys.run(Connections {
            catalog: handles.catalog.clone(),
            callers: Arc::clone(&self.callers),
            identity: handles.identity,
            copies: handles.copies,
        });
        let session = Session {
            keys: Arc::clone(&self.keys),
            catalog: handles.catalog,
            workloads: Arc::default(),
            certificates: handles.certificates,
            instances: handles.instances,
            settings: handles.settings,
            callers: Arc::clone(&self.callers),
        };
        let serve = async {
            let listener = self.bind(&handles.socket, &session.catalog.active).await;
            accept(&listener, &session).await;
        };
        let check_resolver = async {
            if let Some(dns) = handles.dns.filter(|it| !it.ip().is_unspecified()) {
                resolver_check::run(dns.ip(), &session.catalog, self.warnings()).await;
            }
        };
        tokio::join!(
            serve,
            check_resolver,
            keys,
            static_callers.run(),
            self.callers.settle()
        );
    }

    async fn bind(
        &self,
        socket: &SocketAddress,
        active: &watch::Receiver<Arc<ActiveConfig>>,
    ) -> UnixListener {
        loop {
            let (address, runtime) = (socket.clone(), Handle::current());
            let bind = move || runtime.block_on(address.bind());
            let error = match blocking::run_detached(&format!("binding {socket}"), bind).await {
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
        callee: Option<TcpCallee>,
    ) -> BoxFuture<'_, Result<Identified, String>> {
        Box::pin(self.callers.identify(client, local, callee))
    }

    fn serve_keys(&self, stream: std::net::TcpStream, caller: Identified) {
        self.keys.add_from_workload(stream, caller);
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
        let Some(client @ Client { uid, .. }) = client_of(&stream) else {
            continue;
        };
        let channel = Channel::new(stream);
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
            session::close(channel, Some(refusal));
            continue;
        }
        let session = session.clone();
        tasks.spawn(async move {
            session.serve(channel, client).await;
            drop(permits);
        });
    }
}

/// A connection from this process is refused: it is proxied traffic, which must not act as the
/// node's user.
fn client_of(stream: &UnixStream) -> Option<Client> {
    let credentials = stream.peer_cred().ok()?;
    let (uid, pid) = (
        credentials.uid(),
        credentials.pid().unwrap_or(0).cast_unsigned(),
    );
    (pid != std::process::id()).then_some(Client { uid, pid })
}
