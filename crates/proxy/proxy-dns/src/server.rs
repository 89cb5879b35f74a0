//! A DNS server over UDP and TCP, for a node or for one workload, and the names of the mesh.

mod answer;
pub mod forward;
mod query;
#[cfg(test)]
mod tests;
mod zone;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use hickory_proto::op::ResponseCode;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

pub use answer::{Answer, Records, SrvTarget};
use forward::{read_frame, write_frame};
pub use query::{Query, Transport, name_exists};
pub use zone::{InstanceRecord, PROBE_NAME, Scope, Zone, look_up, look_up_from};

/// The most UDP queries that wait for their response. Further ones get SERVFAIL if they would wait.
const WAITING_MAX: usize = 512;
/// The most TCP connections. Further ones wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 64;
/// How long a TCP client may take to send a query, or to read a response.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer datagrams are cut off, and so are malformed.
const QUERY_BYTES_MAX: usize = 4096;
/// The pause after a socket error, such as running out of file descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// Decides the responses of a [`Server`].
pub trait Handler: Sync {
    /// The encoded response. It may wait for a limited time, and may be cancelled.
    fn handle(&self, query: &Query) -> impl Future<Output = Vec<u8>> + Send;
}

/// A bound DNS server.
#[derive(Debug)]
pub struct Server {
    udp: UdpSocket,
    tcp: TcpListener,
}

impl Server {
    /// A server on these sockets.
    ///
    /// # Errors
    /// A socket cannot be registered with the runtime.
    pub fn from_std(udp: std::net::UdpSocket, tcp: std::net::TcpListener) -> io::Result<Self> {
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        Ok(Self {
            udp: UdpSocket::from_std(udp)?,
            tcp: TcpListener::from_std(tcp)?,
        })
    }

    /// Serves until it is dropped.
    pub async fn run(self, handler: &impl Handler) -> Infallible {
        tokio::select! {
            never = self.serve_udp(handler) => never,
            never = self.serve_tcp(handler) => never,
        }
    }

    async fn serve_udp(&self, handler: &impl Handler) -> Infallible {
        let mut waiting = FuturesUnordered::new();
        let mut buffer = vec![0; QUERY_BYTES_MAX];
        loop {
            let received = tokio::select! {
                Some(()) = waiting.next() => continue,
                received = self.udp.peek_from(&mut buffer) => received,
            };
            let Ok((length, client)) = received else {
                sleep(ERROR_PAUSE).await;
                continue;
            };
            match Query::parse(&buffer[..length], Transport::Udp, client) {
                Ok(query) if waiting.len() >= WAITING_MAX => {
                    let ready = handler.handle(&query).now_or_never();
                    let response = ready.unwrap_or_else(|| query.error(ResponseCode::ServFail));
                    self.send(&response, client).await;
                }
                Ok(query) => {
                    let mut responding = Box::pin(async move {
                        let response = handler.handle(&query).await;
                        self.send(&response, client).await;
                    });
                    if responding.as_mut().now_or_never().is_none() {
                        waiting.push(responding);
                    }
                }
                Err(Some(response)) => self.send(&response, client).await,
                Err(None) => {}
            }
            // Removed only now, so that the next process responds if this one exits first.
            let _ = self.udp.try_recv_from(&mut buffer);
        }
    }

    async fn send(&self, response: &[u8], client: SocketAddr) {
        if let Err(error) = self.udp.send_to(response, client).await {
            tracing::debug!(%client, %error, "could not send a DNS response");
        }
    }

    async fn serve_tcp(&self, handler: &impl Handler) -> Infallible {
        let mut connections = FuturesUnordered::new();
        loop {
            let accepted = tokio::select! {
                accepted = self.tcp.accept(), if connections.len() < CONNECTIONS_MAX => accepted,
                Some(_closed) = connections.next() => continue,
            };
            match accepted {
                Ok((stream, client)) => {
                    connections.push(serve_connection(stream, client, handler));
                }
                Err(_) => sleep(ERROR_PAUSE).await,
            }
        }
    }
}

async fn serve_connection(
    mut stream: TcpStream,
    client: SocketAddr,
    handler: &impl Handler,
) -> io::Result<()> {
    loop {
        let message = timeout(TCP_TIMEOUT, read_frame(&mut stream)).await??;
        let response = match Query::parse(&message, Transport::Tcp, client) {
            Ok(query) => handler.handle(&query).await,
            Err(Some(response)) => response,
            Err(None) => return stream.shutdown().await,
        };
        timeout(TCP_TIMEOUT, write_frame(&mut stream, &response)).await??;
    }
}
