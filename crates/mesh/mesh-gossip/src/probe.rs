//! What can be learned without a key: that a gossip port is reachable, or that nodes call one.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::UdpSocket;

use crate::crypto::datagram::{self, BootId, DATAGRAM_MAX, Datagram, Nonce};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A gossip port could not be reached.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// The probes or their responses are dropped, or no node listens there.
    #[error(
        "no response from the gossip port {0}/udp; check that the node is running, and allow UDP \
         on that port between all nodes"
    )]
    NoResponse(SocketAddr),
    /// This machine could not send a probe.
    #[error(
        "cannot send to the gossip port {target}/udp: {source}; check this machine's routes and \
         firewall"
    )]
    Send {
        /// The gossip address.
        target: SocketAddr,
        /// The I/O error.
        source: io::Error,
    },
}

/// Sends probes from an ephemeral port until the node at `target` responds, for at most `timeout`.
/// The response shows that datagrams pass in both directions, but does not authenticate the node.
pub async fn probe(target: SocketAddr, timeout: Duration) -> Result<(), ProbeError> {
    match tokio::time::timeout(timeout, exchange(target)).await {
        Ok(outcome) => outcome.map_err(|source| ProbeError::Send { target, source }),
        Err(_) => Err(ProbeError::NoResponse(target)),
    }
}

/// Listens on `bind` for `time`, and returns the first node of any mesh that sends to it.
pub async fn overhear(bind: &str, time: Duration) -> io::Result<Option<SocketAddr>> {
    let (socket, mut buffer) = (UdpSocket::bind(bind).await?, vec![0; DATAGRAM_MAX]);
    let first_caller = async {
        loop {
            let (length, from) = socket.recv_from(&mut buffer).await?;
            if let Some(Datagram::Sealed { .. } | Datagram::Beacon(_)) =
                datagram::parse_header(&buffer[..length])
            {
                return Ok(from);
            }
        }
    };
    tokio::time::timeout(time, first_caller)
        .await
        .ok()
        .transpose()
}

async fn exchange(target: SocketAddr) -> io::Result<()> {
    let local: IpAddr = match target.ip() {
        IpAddr::V4(ip) if ip.is_loopback() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_loopback() => ip.into(),
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // Not connected: a node that listens on a wildcard may respond from another address.
    let socket = UdpSocket::bind((local, 0)).await?;
    let nonce = Nonce {
        boot: BootId(rand::random()),
        counter: 1,
    };
    let request = datagram::probe(nonce);
    let mut response = vec![0; DATAGRAM_MAX];
    let mut retry = tokio::time::interval(RETRY_INTERVAL);
    loop {
        tokio::select! {
            _ = retry.tick() => {
                socket.send_to(&request, target).await?;
            }
            length = socket.recv(&mut response) => {
                if datagram::parse_header(&response[..length?]) == Some(Datagram::Reject(nonce)) {
                    return Ok(());
                }
            }
        }
    }
}
