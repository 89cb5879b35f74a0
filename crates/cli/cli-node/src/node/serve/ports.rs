//! The ephemeral ports of a standalone node.
//!
//! They are chosen before the mesh is founded, and the kernel must not give them to another program
//! until the node listens.

use std::io;
use std::net::{SocketAddr, UdpSocket};

use node_base::options::services::ServiceDns;
use service_local::SocketAddress;
use tokio::net::TcpSocket;

use crate::node::flags::Node;
use crate::node::standalone;

/// Holds the ports.
pub(super) struct Ports {
    /// Bound with `SO_REUSEADDR` and not listening, so the node can listen on the same ports.
    tcp: [TcpSocket; 3],
    gossip: UdpSocket,
}

impl Ports {
    /// Also returns the flags of a node on loopback that takes no address from an etcd or from
    /// another node.
    pub(super) fn reserve() -> io::Result<(Node, Self)> {
        let any = SocketAddr::new(standalone::IP, 0);
        let tcp = || {
            let socket = TcpSocket::new_v4()?;
            socket.set_reuseaddr(true)?;
            socket.bind(any).map(|()| socket)
        };
        let (client, peer, admin, gossip) = (tcp()?, tcp()?, tcp()?, UdpSocket::bind(any)?);
        let socket = format!("skein-serve-{}", client.local_addr()?.port());
        let node = Node {
            client_addr: Some(client.local_addr()?.into()),
            peer_addr: Some(peer.local_addr()?.into()),
            admin_addr: Some(admin.local_addr()?.into()),
            gossip_addr: Some(gossip.local_addr()?.into()),
            service_dns: Some(ServiceDns::Off),
            service_socket: Some(SocketAddress::Abstract(socket)),
            ..Node::default()
        };
        let tcp = [client, peer, admin];
        Ok((node, Self { tcp, gossip }))
    }

    /// Keeps the TCP ports until `start` completes. A UDP port cannot be shared, so that is released now.
    pub(super) fn keep_during<F: Future>(self, start: F) -> impl Future<Output = F::Output> {
        let Self { tcp, gossip } = self;
        drop(gossip);
        async move {
            let result = start.await;
            drop(tcp);
            result
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_port_stays_taken_while_the_node_starts_and_listens_on_it() {
        let (_, ports) = Ports::reserve().unwrap();
        let addresses = ports.tcp.each_ref().map(|it| it.local_addr().unwrap());
        let _starting = ports.keep_during(async {});
        for address in addresses {
            let other = TcpSocket::new_v4().unwrap().bind(address);
            assert_eq!(other.unwrap_err().kind(), io::ErrorKind::AddrInUse);
            TcpListener::bind(address).unwrap();
        }
    }
}
