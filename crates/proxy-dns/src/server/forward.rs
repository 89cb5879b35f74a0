//! Forwards queries for other zones, unchanged but for their ID, and without a cache.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use hickory_resolver::proto::op::{Header, ResponseCode};
use hickory_resolver::proto::serialize::binary::{BinDecodable as _, BinDecoder};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::query::{Query, Transport};
use crate::client::connect_udp;
use crate::message::Request;
use crate::settings::Settings;

/// How long one server gets. A second one is tried before glibc's own timeout of 5 s.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the servers from `/etc/resolv.conf` are cached.
const SERVERS_TTL: Duration = Duration::from_secs(10);
/// The stub listener of systemd-resolved.
const RESOLVED_STUB: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);
/// The file in which systemd-resolved lists its own servers.
const RESOLVED_SERVERS: &str = "/run/systemd/resolve/resolv.conf";

#[derive(Debug)]
pub(super) struct Forwarder {
    own_address: SocketAddr,
    configured: Vec<SocketAddr>,
    system: Mutex<Option<(Instant, Vec<SocketAddr>)>>,
}

impl Forwarder {
    pub(super) fn new(own_address: SocketAddr, configured: Vec<SocketAddr>) -> Self {
        Self {
            own_address,
            configured,
            system: Mutex::default(),
        }
    }

    /// The response of the first server that handles the query, or SERVFAIL.
    pub(super) async fn forward(&self, query: &Query, transport: Transport) -> Vec<u8> {
        for server in self.servers().await {
            if self.is_own(server) {
                continue;
            }
            match timeout(SERVER_TIMEOUT, exchange(query, server, transport)).await {
                Ok(Ok(response)) if !is_server_failure(&response) => return response,
                _ => tracing::debug!(%server, "a forwarded DNS query failed"),
            }
        }
        query.error(ResponseCode::ServFail)
    }

    fn is_own(&self, server: SocketAddr) -> bool {
        let own = self.own_address;
        let covers = own.ip().is_unspecified() && server.ip().is_loopback();
        server.port() == own.port() && (server.ip() == own.ip() || covers)
    }

    async fn servers(&self) -> Vec<SocketAddr> {
        let cached = || self.system.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.configured.is_empty() {
            return self.configured.clone();
        }
        if let Some((since, servers)) = &*cached()
            && since.elapsed() < SERVERS_TTL
        {
            return servers.clone();
        }
        let loading = tokio::task::spawn_blocking(system_servers);
        let servers = loading.await.unwrap_or_default();
        *cached() = Some((Instant::now(), servers.clone()));
        servers
    }
}

fn system_servers() -> Vec<SocketAddr> {
    let resolved = std::fs::read_to_string(RESOLVED_SERVERS).ok();
    bypass_stub(Settings::from_system().servers, resolved.as_deref())
}

/// Replaces systemd-resolved by the servers in its file `resolved`. It may have this server among
/// its own, and would then send a forwarded query back.
fn bypass_stub(mut servers: Vec<SocketAddr>, resolved: Option<&str>) -> Vec<SocketAddr> {
    let is_stub = |server: &SocketAddr| server.ip() == RESOLVED_STUB;
    if let Some(text) = resolved.filter(|_| servers.iter().any(is_stub)) {
        servers.extend(Settings::parse(text, None).servers);
    }
    servers.retain(|server| !is_stub(server));
    servers
}

/// Whether the next server may do better, by glibc's rule.
fn is_server_failure(response: &[u8]) -> bool {
    use ResponseCode::{NotImp, Refused, ServFail};
    let header = Header::read(&mut BinDecoder::new(response));
    header.is_ok_and(|header| matches!(header.response_code, ServFail | Refused | NotImp))
}

/// Uses a new socket and a random ID, so that a forged response must guess both.
async fn exchange(query: &Query, server: SocketAddr, transport: Transport) -> io::Result<Vec<u8>> {
    let request = Request {
        id: rand::random(),
        query: query.message.queries[0].clone(),
    };
    let bytes = [&request.id.to_be_bytes(), &query.bytes[2..]].concat();
    let mut response = match transport {
        Transport::Udp => over_udp(&request, &bytes, server).await?,
        Transport::Tcp => {
            let mut stream = TcpStream::connect(server).await?;
            write_frame(&mut stream, &bytes).await?;
            let response = read_frame(&mut stream).await?;
            (request.decode(&response)).ok_or(io::ErrorKind::InvalidData)?;
            response
        }
    };
    response[..2].copy_from_slice(&query.bytes[..2]);
    Ok(response)
}

async fn over_udp(request: &Request, bytes: &[u8], server: SocketAddr) -> io::Result<Vec<u8>> {
    let socket = connect_udp(server).await?;
    socket.send(bytes).await?;
    loop {
        let ready = socket.ready(Interest::READABLE | Interest::ERROR).await?;
        // ICMP "port unreachable": no server listens there.
        if ready.is_error() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let mut datagram = Vec::with_capacity(u16::MAX.into());
        match socket.try_recv_buf(&mut datagram) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            _ if request.decode(&datagram).is_some() => return Ok(datagram),
            _ => {}
        }
    }
}

/// Reads a message that follows its length (RFC 1035, section 4.2.2).
pub(super) async fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub(super) async fn write_frame(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    let frame = [&length.to_be_bytes(), message].concat();
    stream.write_all(&frame).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stub_of_systemd_resolved_is_replaced_by_its_servers() {
        let server = |ip: [u8; 4]| SocketAddr::from((ip, 53));
        let (stub, other) = (server([127, 0, 0, 53]), server([192, 0, 2, 1]));
        let file = Some("nameserver 192.0.2.2\n");
        assert_eq!(bypass_stub(vec![stub], file), [server([192, 0, 2, 2])]);
        assert_eq!(bypass_stub(vec![other], file), [other]);
        assert_eq!(bypass_stub(vec![stub, other], None), [other]);
    }
}
