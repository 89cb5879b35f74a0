//! Keep-alive streams on a node that loses its leader, and false alarms.

use std::time::Duration;

use store_api::errors;
use store_api::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use store_sim::Flow;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

use super::{assert_same, grant, lease};
use crate::harness::{Mesh, Node};

const ID: i64 = 7;

struct Holder {
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
}

impl Holder {
    async fn open(node: &Node, requires_leader: bool) -> Self {
        let (requests, receiver) = mpsc::channel(1);
        let mut request = Request::new(ReceiverStream::new(receiver));
        if requires_leader {
            request
                .metadata_mut()
                .insert("hasleader", "true".parse().unwrap());
        }
        let responses = lease(node).lease_keep_alive(request).await;
        let responses = responses.unwrap().into_inner();
        Self {
            requests,
            responses,
        }
    }

    async fn renew(&mut self) -> Result<i64, Status> {
        let request = LeaseKeepAliveRequest { id: ID };
        self.requests.send(request).await.unwrap();
        Ok(self.responses.message().await?.expect("a response").ttl)
    }
}

fn set_peer_flow(mesh: &Mesh, index: usize, flow: Flow) {
    let own = mesh.machine(index).ip();
    for offset in [1, 2] {
        let peer = mesh.machine((index + offset) % 3).ip();
        store_sim::network().set_flow(own, peer, flow);
        store_sim::network().set_flow(peer, own, flow);
    }
}

#[test]
fn a_client_of_an_isolated_node_moves_in_time_to_keep_a_short_lease() {
    store_sim::test(async {
        // On the leader, and on a follower.
        for (offset, requires_leader) in [(0, true), (0, false), (1, true), (1, false)] {
            let mesh = Mesh::form(3).await;
            let index = (mesh.leader().await + offset) % 3;
            grant(mesh.node(index), ID, 5).await.unwrap();
            let mut holder = Holder::open(mesh.node(index), requires_leader).await;
            holder.renew().await.unwrap();
            set_peer_flow(&mesh, index, Flow::Held);
            sleep(Duration::from_millis(1_600)).await;
            assert_same(&holder.renew().await.unwrap_err(), &errors::no_leader());
            let mut moved = Holder::open(mesh.node((index + 1) % 3), false).await;
            assert_eq!(moved.renew().await.unwrap(), 5);
        }
    });
}

#[test]
fn an_idle_stream_is_closed_only_if_it_requires_a_leader() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let index = mesh.leader().await;
        let node = mesh.node(index);
        grant(node, ID, 60).await.unwrap();
        let mut requiring = Holder::open(node, true).await;
        let mut plain = Holder::open(node, false).await;
        set_peer_flow(&mesh, index, Flow::Held);
        let closed = timeout(Duration::from_secs(20), requiring.responses.message()).await;
        assert_same(&closed.unwrap().unwrap_err(), &errors::no_leader());
        sleep(Duration::from_secs(5)).await;
        set_peer_flow(&mesh, index, Flow::Free);
        mesh.settle().await;
        assert_eq!(plain.renew().await.unwrap(), 60);
    });
}

#[test]
fn a_stream_survives_an_ordinary_election() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let node = mesh.node(mesh.follower().await);
        grant(node, ID, 60).await.unwrap();
        let mut holder = Holder::open(node, true).await;
        set_peer_flow(&mesh, mesh.leader().await, Flow::Held);
        for _ in 0..5 {
            assert_eq!(holder.renew().await.unwrap(), 60);
            sleep(Duration::from_secs(1)).await;
        }
    });
}

#[test]
fn streams_survive_a_stall_of_all_disks() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        grant(mesh.node(0), ID, 10).await.unwrap();
        let mut holders = Vec::new();
        for node in mesh.running() {
            holders.push(Holder::open(node, true).await);
        }
        for is_stalled in [true, false] {
            for index in 0..3 {
                mesh.machine(index).disk().set_stalled(is_stalled);
            }
            for second in 0..12 {
                assert_eq!(holders[second % 3].renew().await.unwrap(), 10);
                sleep(Duration::from_secs(1)).await;
            }
        }
    });
}
