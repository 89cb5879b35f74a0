//! Three store servers in this process, on loopback, without the rest of a node.

use std::path::Path;
use std::sync::Arc;

use lifecycle::Shutdown;
use model::{MeshId, NodeId, Version};
use rpc::{Port, Protocols, Services};
use store_disk::DataDir;
use store_mvcc::{Command, Image};
use store_raft::{Member, Store, StoreConfig};
use store_server::{
    Admission, AdmissionError, DataKeyStore, Limits, Liveness, MemberState, NodeDescription,
    PeerChannels, StoreServer,
};
use tokio::net::TcpListener;

/// Stands in for gossip, admission and the data keys.
struct Node;

/// Returns the members, of which the first leads.
pub(crate) async fn start(dir: &Path, shutdown: &Shutdown) -> anyhow::Result<Vec<Member>> {
    let (mut stores, mut members, node) = (Vec::new(), Vec::new(), Arc::new(Node));
    for name in ["n1", "n2", "n3"] {
        let mut config = StoreConfig::new(DataDir::open(dir.join(name))?);
        // valgrind pauses a program while it translates new code.
        config.timings.election_min *= 10;
        config.timings.election_max *= 10;
        let store = Store::start(config).await?;
        let (peers, clients) = (
            TcpListener::bind("127.0.0.1:0").await?,
            TcpListener::bind("127.0.0.1:0").await?,
        );
        let member = Member {
            id: store.id(),
            name: name.to_owned(),
            peer_addr: peers.local_addr()?.to_string(),
            client_addr: clients.local_addr()?.to_string(),
        };
        let server = StoreServer::new(
            store.clone(),
            node.clone(),
            node.clone(),
            Limits::default(),
            shutdown.clone(),
            PeerChannels::new(None),
        );
        let description = NodeDescription {
            node: member.clone(),
            is_bootstrapping: false,
        };
        let serve = |listener, services| {
            tokio::spawn(rpc::serve(
                listener,
                Port::plain(Protocols::Http1Or2),
                services,
                shutdown.clone(),
            ))
        };
        serve(
            clients,
            server.client_services(Arc::new(String::new), Services::default()),
        );
        serve(
            peers,
            Arc::new(server.peer_services(Arc::new(move || description.clone()), node.clone())),
        );
        tokio::spawn(server.watch_task());
        tokio::spawn(server.autopilot_task());
        stores.push(store);
        members.push(member);
    }
    stores[0].initialize(members.clone(), MeshId(1)).await?;
    for store in &stores {
        store
            .images()
            .wait_for(|image| image.cluster_version() == Version::CURRENT)
            .await?;
    }
    let leader = stores[0].status().leader.map(|it| it.id);
    members.sort_by_key(|member| Some(member.id) != leader);
    Ok(members)
}

impl Liveness for Node {
    fn state(&self, _: NodeId) -> MemberState {
        MemberState::Alive
    }

    fn version(&self, _: NodeId) -> Option<Version> {
        Some(Version::CURRENT)
    }
}

impl Admission for Node {
    fn admit(&self, _: &Image, command: Command) -> Result<Command, AdmissionError> {
        Ok(command)
    }

    fn seal_for_forwarding(&self, command: Command) -> Command {
        command
    }
}

impl DataKeyStore for Node {
    fn share(&self, _: &[u8]) -> Result<Vec<u8>, String> {
        Err("this server has no data keys".to_owned())
    }
}
