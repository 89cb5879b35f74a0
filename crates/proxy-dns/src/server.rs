//! The node's DNS server, over UDP and TCP.
//!
//! It is authoritative for `skein.`, and forwards other names for clients on loopback, so that it
//! can be the first server in `/etc/resolv.conf` without being an open resolver.

mod forward;
pub(crate) mod query;
#[cfg(test)]
mod tests;
mod zone;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hickory_resolver::proto::op::ResponseCode;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

use forward::{Forwarder, read_frame, write_frame};
use query::{Action, Transport};
pub use zone::{InstanceRecord, Zone};

/// The most UDP queries that wait for another server or for an address. Further ones get SERVFAIL.
const FORWARDS_MAX: usize = 256;
/// The most TCP connections. Further ones wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 64;
/// How long a TCP client may take to send a query, or to read a response.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer datagrams are cut off, and so are malformed.
const QUERY_BYTES_MAX: usize = 4096;
/// The pause after a socket error, such as running out of file descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// A bound DNS server.
#[derive(Debug)]
pub struct Server {
    udp: UdpSocket,
    tcp: TcpListener,
    address: SocketAddr,
}

impl Server {
    /// Binds `address` for UDP and TCP.
    ///
    /// # Errors
    /// The port is taken, or needs privileges.
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        let tcp = TcpListener::bind(address).await?;
        let address = tcp.local_addr()?;
        let udp = UdpSocket::bind(address).await?;
        Ok(Self { udp, tcp, address })
    }

    /// The bound address.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Serves until it is dropped. Names outside `skein.` go to `upstreams`, or if that is empty,
    /// to the other servers in `/etc/resolv.conf`.
    pub async fn run(self, zone: Arc<dyn Zone>, upstreams: Vec<SocketAddr>) -> Infallible {
        let forwarder = Forwarder::new(self.address, upstreams);
        tokio::select! {
            never = self.serve_udp(&*zone, &forwarder) => never,
            never = self.serve_tcp(&*zone, &forwarder) => never,
        }
    }

    async fn serve_udp(&self, zone: &dyn Zone, forwarder: &Forwarder) -> Infallible {
        let mut forwards = FuturesUnordered::new();
        let mut buffer = vec![0; QUERY_BYTES_MAX];
        loop {
            let received = tokio::select! {
                received = self.udp.recv_from(&mut buffer) => received,
                Some(()) = forwards.next() => continue,
            };
            let Ok((length, client)) = received else {
                sleep(ERROR_PAUSE).await;
                continue;
            };
            let response = match query::handle(&buffer[..length], zone, Transport::Udp, client) {
                Action::Ignore => continue,
                Action::Respond(response) => response,
                Action::Forward(query) | Action::Open(query, _)
                    if forwards.len() >= FORWARDS_MAX =>
                {
                    query.error(ResponseCode::ServFail)
                }
                action => {
                    forwards.push(async move {
                        let response = perform(action, zone, forwarder, Transport::Udp).await;
                        if let Some(response) = response {
                            self.send(&response, client).await;
                        }
                    });
                    continue;
                }
            };
            self.send(&response, client).await;
        }
    }

    async fn send(&self, response: &[u8], client: SocketAddr) {
        if let Err(error) = self.udp.send_to(response, client).await {
            tracing::debug!(%client, %error, "could not send a DNS response");
        }
    }

    async fn serve_tcp(&self, zone: &dyn Zone, forwarder: &Forwarder) -> Infallible {
        let mut connections = FuturesUnordered::new();
        loop {
            let accepted = tokio::select! {
                accepted = self.tcp.accept(), if connections.len() < CONNECTIONS_MAX => accepted,
                Some(_closed) = connections.next() => continue,
            };
            match accepted {
                Ok((stream, client)) => {
                    connections.push(serve_connection(stream, client, zone, forwarder));
                }
                Err(_) => sleep(ERROR_PAUSE).await,
            }
        }
    }
}

/// The response that `action` leads to, if any.
async fn perform(
    action: Action,
    zone: &dyn Zone,
    forwarder: &Forwarder,
    transport: Transport,
) -> Option<Vec<u8>> {
    match action {
        Action::Ignore => None,
        Action::Respond(response) => Some(response),
        Action::Forward(query) => Some(forwarder.forward(&query, transport).await),
        Action::Open(query, service) => {
            zone.open(&service).await;
            Some(query::respond(&query.message, zone, transport, true))
        }
    }
}

async fn serve_connection(
    mut stream: TcpStream,
    client: SocketAddr,
    zone: &dyn Zone,
    forwarder: &Forwarder,
) -> io::Result<()> {
    loop {
        let message = timeout(TCP_TIMEOUT, read_frame(&mut stream)).await??;
        let action = query::handle(&message, zone, Transport::Tcp, client);
        let Some(response) = perform(action, zone, forwarder, Transport::Tcp).await else {
            return stream.shutdown().await;
        };
        timeout(TCP_TIMEOUT, write_frame(&mut stream, &response)).await??;
    }
}
