//! What the simulation replaces: name resolution, and the probe of a dead leader's port.

use std::path::Path;
use std::sync::Arc;

use lifecycle::ShutdownTrigger;
use rpc::{Port, Protocols, Services};
use store_disk::DataDir;
use store_mvcc::{Command, Proposal, PutOp};
use store_raft::{Member, Store, StoreConfig};
use testkit::Wait;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use crate::harness::{MESH, TIMEOUT};

/// Dropping it kills it.
struct Server {
    runtime: Runtime,
    store: Store,
    port: u16,
}

impl Server {
    fn start(dir: &Path, port: u16) -> Self {
        let data = Wait::LONG.blocking("the directory to be free", || DataDir::open(dir).ok());
        let mut config = StoreConfig::new(data).with_segment_bytes(256 * 1024);
        config.has_backend = false;
        // Only fast failover can replace the leader in time.
        config.timings.election_min = TIMEOUT * 2;
        config.timings.election_max = TIMEOUT * 3;
        let runtime = Runtime::new().unwrap();
        let store = runtime.block_on(Store::start(config)).unwrap();
        let bind = || runtime.block_on(TcpListener::bind(("127.0.0.1", port)));
        let listener = Wait::LONG.blocking("the port to be free", || bind().ok());
        let port = listener.local_addr().unwrap().port();
        let services = Arc::new(Services::default().with(store.peer_service()));
        runtime.spawn(async move {
            let (_trigger, shutdown) = ShutdownTrigger::new();
            rpc::serve(listener, Port::plain(Protocols::Http2), services, shutdown).await;
        });
        Self {
            runtime,
            store,
            port,
        }
    }

    fn member(&self) -> Member {
        let address = format!("localhost:{}", self.port);
        Member {
            id: self.store.id(),
            name: format!("node-{}", self.port),
            peer_addr: address.clone(),
            client_addr: address,
        }
    }

    fn has(&self, key: &str) {
        Wait::LONG.blocking(key, || self.store.image().get(key.as_bytes()).map(|_| ()));
    }
}

/// Writes `key`, and returns the leader's index.
fn put(servers: &[Server], key: &'static str) -> usize {
    let put = Proposal::new(Command::Put(PutOp::new(key, "v")));
    let accepts = |it: &Server| it.runtime.block_on(it.store.propose(&put)).is_ok();
    Wait::LONG.blocking("a write", || servers.iter().position(accepts))
}

#[test]
fn members_are_reached_by_host_name() {
    let dirs = [(); 3].map(|()| testkit::scratch_dir());
    let mut servers: Vec<_> = dirs
        .iter()
        .map(|dir| Server::start(dir.path(), 0))
        .collect();
    let members = servers.iter().map(Server::member).collect();
    let forming = servers[0].store.initialize(members, MESH);
    servers[0].runtime.block_on(forming).unwrap();
    let leader = put(&servers, "a");
    for server in &servers {
        server.has("a");
    }
    let port = servers.remove(leader).port;
    put(&servers, "b");
    Server::start(dirs[leader].path(), port).has("b");
}
