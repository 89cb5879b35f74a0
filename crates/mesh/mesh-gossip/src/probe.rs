//! What can be learned without a key: that a gossip port is reachable, or that nodes call one.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::UdpSocket;

use crate::crypto::datagram::{self, BootId, DATAGRAM_MAX, Datagram, Nonce};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How much longer [`overhear`] listens if a sender has not responded to a probe yet.
const CONFIRMATION_TIME: Duration = Duration::from_secs(1);
/// Further senders are ignored.
const SENDERS_MAX: usize = 64;
/// The datagrams that are read between two rounds of probes, so that a flood delays no result.
const DATAGRAMS_PER_ROUND_MAX: usize = 1024;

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

/// Listens on `bind` for `time`, and returns the machines whose nodes, of any mesh, send to it.
///
/// A sender counts only once it has responded to a probe. So a stray datagram, or the last one of a
/// node that has stopped, is ignored.
pub async fn overhear(bind: &str, time: Duration) -> io::Result<BTreeSet<IpAddr>> {
    let socket = UdpSocket::bind(bind).await?;
    let mut senders = Senders {
        boot: BootId(rand::random()),
        heard: Vec::new(),
        confirmed: BTreeSet::new(),
    };
    // Time is counted in rounds, so a stall of this process does not count as silence.
    let mut listened = Duration::ZERO;
    while listened < time || (senders.is_undecided() && listened < time + CONFIRMATION_TIME) {
        tokio::time::sleep(RETRY_INTERVAL).await;
        listened += RETRY_INTERVAL;
        senders.receive(&socket)?;
        senders.probe(&socket);
    }
    Ok(senders.confirmed)
}

/// The senders that [`overhear`] has found.
struct Senders {
    boot: BootId,
    /// A sender's index is the counter of its probes, since it may respond from another address.
    heard: Vec<SocketAddr>,
    confirmed: BTreeSet<IpAddr>,
}

impl Senders {
    fn is_undecided(&self) -> bool {
        self.confirmed.is_empty() && !self.heard.is_empty()
    }

    fn receive(&mut self, socket: &UdpSocket) -> io::Result<()> {
        let mut buffer = [0; DATAGRAM_MAX];
        for _ in 0..DATAGRAMS_PER_ROUND_MAX {
            let (length, from) = match socket.try_recv_from(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                received => received?,
            };
            match datagram::parse_header(&buffer[..length]) {
                Some(Datagram::Sealed { .. } | Datagram::Beacon(_))
                    if self.heard.len() < SENDERS_MAX && !self.heard.contains(&from) =>
                {
                    self.heard.push(from);
                }
                Some(Datagram::Reject(nonce)) if nonce.boot == self.boot => {
                    let index = usize::try_from(nonce.counter).ok();
                    let sender = index.and_then(|index| self.heard.get(index));
                    self.confirmed
                        .extend(sender.map(|it| it.ip().to_canonical()));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Sends from the port that was called, which a firewall or NAT in front of the sender admits.
    fn probe(&self, socket: &UdpSocket) {
        for (counter, sender) in (0..).zip(&self.heard) {
            if !self.confirmed.contains(&sender.ip().to_canonical()) {
                let nonce = Nonce {
                    boot: self.boot,
                    counter,
                };
                // A sender that cannot be reached stays unconfirmed.
                let _ = socket.try_send_to(&datagram::probe(nonce), *sender);
            }
        }
    }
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
