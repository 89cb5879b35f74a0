//! Unconnected sockets of a workload's network namespace, with which the node dials its instance.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use proxy_server::{InstanceSocket, SocketSource};
use rustix::net::{SocketType, getpeername, getsockname, ipproto, sockopt};
use service_local::protocol::MAX_DESCRIPTORS;
use tokio::sync::{Mutex, mpsc};
use tokio::time::sleep;

use super::peer::Peer;

/// The most spare sockets of one address family. When none is left, dials wait for the holder.
const RESERVE: usize = 2 * MAX_DESCRIPTORS;
/// The wait after the holder has sent no usable socket.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The spare sockets of one workload.
#[derive(Debug)]
pub(super) struct SocketReserve {
    peer: Peer,
    ipv4: Mutex<mpsc::Receiver<OwnedFd>>,
    ipv6: Mutex<mpsc::Receiver<OwnedFd>>,
}

impl SocketReserve {
    /// An empty reserve, and the task that keeps it filled.
    pub(super) fn new(peer: &Peer) -> (Arc<Self>, BoxFuture<'_, Infallible>) {
        let (ipv4_sender, ipv4) = mpsc::channel(RESERVE);
        let (ipv6_sender, ipv6) = mpsc::channel(RESERVE);
        let reserve = Self {
            peer: peer.clone(),
            ipv4: ipv4.into(),
            ipv6: ipv6.into(),
        };
        let task = async move {
            tokio::join!(
                refill(peer, false, ipv4_sender),
                refill(peer, true, ipv6_sender)
            );
            std::future::pending().await
        };
        (Arc::new(reserve), Box::pin(task))
    }
}

impl SocketSource for SocketReserve {
    fn socket(&self, port: u16) -> BoxFuture<'_, io::Result<InstanceSocket>> {
        Box::pin(async move {
            let refused = io::ErrorKind::ConnectionRefused;
            let address = self
                .peer
                .reported
                .borrow()
                .address_of(port)
                .ok_or(refused)?;
            let spare = if address.is_ipv6() {
                &self.ipv6
            } else {
                &self.ipv4
            };
            let socket = spare.lock().await.recv().await.ok_or(refused)?;
            Ok(InstanceSocket { socket, address })
        })
    }
}

async fn refill(peer: &Peer, ipv6: bool, spare: mpsc::Sender<OwnedFd>) {
    peer.until(|it| it.listening.iter().any(|address| address.is_ipv6() == ipv6))
        .await;
    while let Ok(permits) = spare.reserve_many(MAX_DESCRIPTORS).await {
        let mut sockets = peer.sockets(ipv6).await;
        sockets.retain(|socket| is_usable(socket, ipv6));
        if sockets.is_empty() {
            sleep(RETRY_DELAY).await;
        }
        for (permit, socket) in permits.zip(sockets) {
            permit.send(socket);
        }
    }
}

/// Whether it is an unused TCP socket whose connection will not appear to come from localhost.
fn is_usable(socket: &OwnedFd, ipv6: bool) -> bool {
    let source = getsockname(socket)
        .ok()
        .and_then(|it| SocketAddr::try_from(it).ok());
    let source = source.map(|it| it.ip().to_canonical());
    sockopt::socket_type(socket) == Ok(SocketType::STREAM)
        && sockopt::socket_protocol(socket) == Ok(Some(ipproto::TCP))
        && sockopt::socket_acceptconn(socket) == Ok(false)
        && getpeername(socket).is_err()
        && source
            .is_some_and(|ip| ip.is_ipv6() == ipv6 && !ip.is_loopback() && !ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use rustix::net::AddressFamily;
    use service_local::Channel;
    use service_local::protocol::{NodeMessage, RunMessage};
    use tokio::net::UnixStream;

    use super::*;

    const SOURCE: [u8; 4] = [240, 0, 0, 6];

    fn bound(kind: SocketType, ip: [u8; 4]) -> OwnedFd {
        let socket = rustix::net::socket(AddressFamily::INET, kind, None).unwrap();
        sockopt::set_ip_freebind(&socket, true).unwrap();
        rustix::net::bind(&socket, &SocketAddr::from((ip, 0))).unwrap();
        socket
    }

    #[test]
    fn only_unused_tcp_sockets_with_a_source_address_are_usable() {
        let tcp = bound(SocketType::STREAM, SOURCE);
        assert!(is_usable(&tcp, false) && !is_usable(&tcp, true));
        rustix::net::listen(&tcp, 1).unwrap();
        for bad in [
            tcp,
            bound(SocketType::DGRAM, SOURCE),
            bound(SocketType::STREAM, [127, 0, 0, 1]),
            bound(SocketType::STREAM, [0; 4]),
            tempfile::tempfile().unwrap().into(),
        ] {
            assert!(!is_usable(&bad, false));
        }
    }

    #[tokio::test]
    async fn dials_outlast_the_reserve_and_a_failed_batch() {
        let address = SocketAddr::from(([240, 0, 0, 2], 80));
        let (node, holder) = UnixStream::pair().unwrap();
        let (peer, mut driver) = Peer::new();
        tokio::spawn(async move { driver.run(&mut Channel::new(node)).await });
        tokio::spawn(async move {
            let mut holder = Channel::new(holder);
            holder
                .send(&RunMessage::Listening {
                    addresses: vec![address],
                })
                .unwrap();
            let mut kind = SocketType::DGRAM;
            while let Ok(NodeMessage::NeedSockets { ipv6, count }) = holder.receive().await {
                let sockets = (0..count).map(|_| bound(kind, SOURCE)).collect();
                holder
                    .send_with(&RunMessage::Sockets { ipv6 }, sockets)
                    .unwrap();
                kind = SocketType::STREAM;
            }
        });
        peer.until(|it| !it.listening.is_empty()).await;
        let (reserve, refill) = SocketReserve::new(&peer);
        assert!(reserve.socket(81).await.is_err());
        let dials = futures_util::future::try_join_all((0..=RESERVE).map(|_| reserve.socket(80)));
        let sockets = tokio::select! {
            never = refill => match never {},
            sockets = dials => sockets.unwrap(),
        };
        assert!(
            sockets
                .iter()
                .all(|it| it.address == address && is_usable(&it.socket, false))
        );
    }
}
