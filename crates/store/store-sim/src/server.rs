//! Assembles a server from the store and its services, with stand-ins for the rest of a node.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use lifecycle::ShutdownTrigger;
use rpc::{Handler, Port, Protocols, Services};
use store_raft::{Member, Role, StartError, Store, StoreConfig};
use store_server::{
    Admission, DataKeyStore, Limits, Liveness, NodeDescription, PeerChannels, StoreServer,
};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinHandle};

use crate::machine::Machine;
use crate::world::current_ip;

/// The port for clients on a simulated machine.
pub const CLIENT_PORT: u16 = 2379;
/// The port for other servers on a simulated machine.
pub const PEER_PORT: u16 = 2380;

/// Where a server runs.
#[derive(Clone)]
pub struct Host {
    /// The server's name as a member.
    pub name: String,
    /// Without a machine, the server runs on the caller's runtime and on loopback.
    pub machine: Option<Machine>,
}

/// What the rest of a node provides to the store's services.
pub struct StandIns {
    /// Checks writes.
    pub admission: Arc<dyn Admission>,
    /// Replaces gossip.
    pub liveness: Arc<dyn Liveness>,
    /// The limits that a node's flags would set.
    pub limits: Limits,
    /// Further services on the client port.
    pub services: Services,
}

/// A store and its ports. Dropping it ends its services, but not the store.
pub struct Server {
    /// Its store.
    pub store: Store,
    /// The address for other servers.
    pub peer: SocketAddr,
    /// The address for clients.
    pub client: SocketAddr,
    host: Host,
    /// The ports on loopback that are bound, but not served yet.
    listeners: Vec<TcpListener>,
    tasks: Vec<AbortHandle>,
    shutdown: ShutdownTrigger,
}

/// The index of the store that leads the newest term with a quorum. `None` is a server that is down.
pub fn find_leader(stores: impl IntoIterator<Item = Option<Store>>) -> Option<usize> {
    let stores = stores.into_iter().enumerate();
    let statuses = stores.filter_map(|(index, store)| Some((index, store?.status())));
    let leaders = statuses.filter(|(_, status)| status.role == Role::Leader && status.quorum);
    let (index, _) = leaders.max_by_key(|(_, status)| status.term)?;
    Some(index)
}

impl Host {
    /// A new machine, or the caller's runtime outside a simulation.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            machine: current_ip().map(|_| Machine::at_next_address()),
        }
    }

    fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        match &self.machine {
            Some(machine) => machine.spawn(task),
            None => tokio::spawn(task),
        }
    }
}

impl Server {
    /// Starts the store on the host's disk. It serves no port yet.
    ///
    /// # Errors
    /// The store cannot start.
    ///
    /// # Panics
    /// If the store panics, or loopback has no free port.
    pub async fn start(host: &Host, mut config: StoreConfig) -> Result<Self, StartError> {
        let (mut listeners, mut addresses) = (Vec::new(), Vec::new());
        for port in [PEER_PORT, CLIENT_PORT] {
            if let Some(machine) = &host.machine {
                addresses.push(machine.address(port));
            } else {
                let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
                let listener = listener.expect("loopback has a free port");
                addresses.push(listener.local_addr().expect("it is bound"));
                listeners.push(listener);
            }
        }
        if let Some(machine) = &host.machine {
            config.wal.disk = machine.disk();
        }
        let started = host.spawn(Store::start(config)).await;
        Ok(Self {
            store: started.expect("the store does not panic")?,
            peer: addresses[0],
            client: addresses[1],
            host: host.clone(),
            listeners,
            tasks: Vec::new(),
            shutdown: ShutdownTrigger::new().0,
        })
    }

    /// Serves only Raft, on the peer port.
    pub fn serve_raft(&mut self) {
        let services = Services::default().with(self.store.peer_service());
        self.listen(self.peer, Arc::new(services));
    }

    /// Serves both ports and runs the background tasks, as a node does.
    pub fn serve(&mut self, stand_ins: StandIns) -> StoreServer {
        // The server keeps the current runtime for its calls to the leader.
        let runtime = self.host.machine.as_ref().map(Machine::runtime);
        let _entered = runtime.as_ref().map(Handle::enter);
        let server = StoreServer::new(
            self.store.clone(),
            stand_ins.admission,
            stand_ins.liveness,
            stand_ins.limits,
            self.shutdown.handle(),
            PeerChannels::new(None),
        );
        self.spawn(server.watch_task());
        self.spawn(server.lease_task());
        self.spawn(server.autopilot_task());
        let description = NodeDescription {
            node: self.member(),
            is_bootstrapping: false,
        };
        let peers = server.peer_services(Arc::new(move || description.clone()), Arc::new(NoKeys));
        self.listen(self.peer, Arc::new(peers));
        let metrics = Arc::new(|| "skein_up 1\n# EOF\n".to_owned());
        let clients = server.client_services(metrics, stand_ins.services);
        self.listen(self.client, clients);
        server
    }

    /// Its id, name and addresses.
    pub fn member(&self) -> Member {
        Member {
            id: self.store.id(),
            name: self.host.name.clone(),
            peer_addr: self.peer.to_string(),
            client_addr: self.client.to_string(),
        }
    }

    /// Asks its services to stop gracefully.
    pub fn request_shutdown(&self) {
        self.shutdown.request();
    }

    /// Kills its process, if it has a machine.
    pub fn kill(&self) {
        if let Some(machine) = &self.host.machine {
            machine.kill();
        }
    }

    fn listen(&mut self, address: SocketAddr, handler: Arc<dyn Handler>) {
        let shutdown = self.shutdown.handle();
        if let Some(machine) = &self.host.machine {
            return self.spawn(machine.serve(address.port(), handler, shutdown));
        }
        let is_own = |it: &mut TcpListener| it.local_addr().is_ok_and(|own| own == address);
        let listener = self.listeners.extract_if(.., is_own).next();
        let listener = listener.expect("a port is served once");
        let port = Port::plain(Protocols::Http1Or2);
        self.spawn(rpc::serve(listener, port, handler, shutdown));
    }

    fn spawn(&mut self, task: impl Future<Output: Send> + Send + 'static) {
        self.tasks.push(self.host.spawn(task).abort_handle());
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

struct NoKeys;

impl DataKeyStore for NoKeys {
    fn share(&self, _: &[u8]) -> Result<Vec<u8>, String> {
        Err("a simulated server has no data keys".to_owned())
    }
}
