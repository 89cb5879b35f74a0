//! Forwards queries for other zones, unchanged but for their ID, and without a cache.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use hickory_proto::op::{self, Header, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

use super::query::{Query, Transport};
use crate::client::connect_udp;
use crate::message::{Request, Response};
use crate::settings::{Settings, absolute_name};

/// How long one server gets: as long as glibc's two attempts.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server is awaited alone, before the next one is asked too.
const HEAD_START: Duration = Duration::from_secs(1);
/// The least time between two probes of a silent server.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the servers from `/etc/resolv.conf` are cached.
const SERVERS_TTL: Duration = Duration::from_secs(10);
/// The stub listener of systemd-resolved.
const RESOLVED_STUB: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);
/// The file in which systemd-resolved lists its own servers.
const RESOLVED_SERVERS: &str = "/run/systemd/resolve/resolv.conf";

/// The parts of a `resolv.conf` that a forwarder needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvConf {
    /// In query order; never empty.
    pub servers: Vec<SocketAddr>,
    /// The search domains, in lower case and without a final dot.
    pub search: Vec<String>,
}

impl ResolvConf {
    /// Parses the file as glibc does.
    pub fn parse(text: &str) -> Self {
        let settings = Settings::parse(text, None);
        let plain = |name: &Name| name.to_ascii().trim_end_matches('.').to_ascii_lowercase();
        Self {
            search: settings.search.iter().map(plain).collect(),
            servers: settings.servers,
        }
    }
}

/// Makes the sockets for servers in another network namespace.
pub trait SocketFactory: fmt::Debug + Send + Sync {
    /// An unconnected, non-blocking socket.
    fn socket(
        &self,
        server: SocketAddr,
        transport: Transport,
    ) -> BoxFuture<'_, io::Result<OwnedFd>>;
}

/// Asks servers in their order, because only the first may know private names. One that has been
/// silent comes last, until it responds to a probe.
#[derive(Debug, Clone, Default)]
pub struct Upstreams {
    sockets: Option<Arc<dyn SocketFactory>>,
    /// When each silent server is probed next.
    silent: Arc<Mutex<HashMap<SocketAddr, Instant>>>,
}

/// A query to send.
#[derive(Debug, Clone)]
struct Outgoing {
    question: op::Query,
    bytes: Vec<u8>,
    transport: Transport,
}

impl Upstreams {
    /// Uses these sockets instead of the process's own network.
    pub fn with_sockets(sockets: Arc<dyn SocketFactory>) -> Self {
        Self {
            sockets: Some(sockets),
            silent: Arc::default(),
        }
    }

    /// The response of the first server that handles the query, or SERVFAIL.
    pub async fn forward(
        &self,
        query: &Query,
        transport: Transport,
        servers: &[SocketAddr],
    ) -> Vec<u8> {
        let outgoing = Outgoing {
            question: query.message.queries[0].clone(),
            bytes: query.bytes.clone(),
            transport,
        };
        let response = self.ask(&outgoing, servers).await;
        response.unwrap_or_else(|| query.error(ResponseCode::ServFail))
    }

    /// The addresses of a fully qualified name; none if the lookup fails.
    pub async fn addresses(&self, name: &str, servers: &[SocketAddr]) -> Vec<IpAddr> {
        let look_up = |of| async move {
            let query = op::Query::query(absolute_name(name)?, of);
            let request = Request { id: 0, query };
            let outgoing = Outgoing {
                bytes: request.encode(true).ok()?,
                question: request.query,
                transport: Transport::Udp,
            };
            addresses_in(&self.ask(&outgoing, servers).await?)
        };
        let (v4, v6) = tokio::join!(look_up(RecordType::A), look_up(RecordType::AAAA));
        v4.into_iter().chain(v6).flatten().collect()
    }

    fn silent(&self) -> MutexGuard<'_, HashMap<SocketAddr, Instant>> {
        self.silent.lock()
    }

    async fn ask(&self, outgoing: &Outgoing, servers: &[SocketAddr]) -> Option<Vec<u8>> {
        self.silent().retain(|server, _| servers.contains(server));
        let mut unasked = servers.to_vec();
        unasked.sort_by_cached_key(|server| self.silent().contains_key(server));
        let mut unasked = unasked.into_iter();
        let (mut exchanges, mut awaited) = (FuturesUnordered::new(), Vec::new());
        loop {
            if let Some(server) = unasked.next() {
                awaited.push(server);
                exchanges.push(async move { (server, self.ask_one(outgoing, server).await) });
            }
            let (server, response) = tokio::select! {
                finished = exchanges.next() => finished?,
                () = sleep(HEAD_START), if unasked.len() > 0 => continue,
            };
            if let Some(response) = response.filter(|it| !is_server_failure(it)) {
                for overtaken in awaited.into_iter().take_while(|it| *it != server) {
                    self.silent().entry(overtaken).or_insert_with(Instant::now);
                }
                self.probe_silent(outgoing);
                return Some(response);
            }
            tracing::debug!(%server, "a forwarded DNS query failed");
            awaited.retain(|it| *it != server);
        }
    }

    fn probe_silent(&self, outgoing: &Outgoing) {
        let now = Instant::now();
        for (&server, due) in self.silent().iter_mut().filter(|(_, due)| **due <= now) {
            *due = now + PROBE_INTERVAL;
            let (upstreams, outgoing) = (self.clone(), outgoing.clone());
            tokio::spawn(async move { upstreams.ask_one(&outgoing, server).await });
        }
    }

    async fn ask_one(&self, outgoing: &Outgoing, server: SocketAddr) -> Option<Vec<u8>> {
        let exchange = timeout(SERVER_TIMEOUT, self.exchange(outgoing, server));
        let response = exchange.await.ok()?.ok()?;
        self.silent().remove(&server);
        Some(response)
    }

    /// Uses a new socket and a random ID, so that a forged response must guess both.
    async fn exchange(&self, outgoing: &Outgoing, server: SocketAddr) -> io::Result<Vec<u8>> {
        let request = Request {
            id: rand::random(),
            query: outgoing.question.clone(),
        };
        let bytes = [&request.id.to_be_bytes(), &outgoing.bytes[2..]].concat();
        let mut response = match outgoing.transport {
            Transport::Udp => over_udp(&request, &bytes, self.connect_udp(server).await?).await?,
            Transport::Tcp => {
                let mut stream = self.connect_tcp(server).await?;
                write_frame(&mut stream, &bytes).await?;
                let response = read_frame(&mut stream).await?;
                (request.decode(&response)).ok_or(io::ErrorKind::InvalidData)?;
                response
            }
        };
        response[..2].copy_from_slice(&outgoing.bytes[..2]);
        Ok(response)
    }

    async fn connect_udp(&self, server: SocketAddr) -> io::Result<UdpSocket> {
        let Some(sockets) = &self.sockets else {
            return connect_udp(server).await;
        };
        let socket = UdpSocket::from_std(sockets.socket(server, Transport::Udp).await?.into())?;
        socket.connect(server).await?;
        Ok(socket)
    }

    async fn connect_tcp(&self, server: SocketAddr) -> io::Result<TcpStream> {
        let Some(sockets) = &self.sockets else {
            return TcpStream::connect(server).await;
        };
        let socket = sockets.socket(server, Transport::Tcp).await?;
        TcpSocket::from_std_stream(socket.into())
            .connect(server)
            .await
    }
}

/// The addresses that a response gives for its question, also through aliases.
pub fn addresses_in(response: &[u8]) -> Option<Vec<IpAddr>> {
    let mut decoder = BinDecoder::new(response);
    let request = Request {
        id: Header::read(&mut decoder).ok()?.id,
        query: op::Query::read(&mut decoder).ok()?,
    };
    // Older versions of musl use the records of a truncated response, so its flag is ignored.
    let mut response = response.to_vec();
    response[2] &= !0x02;
    match request.decode(&response)? {
        Response::Records(it) => Some(it.data.iter().filter_map(RData::ip_addr).collect()),
        _ => None,
    }
}

/// The node's forwarder, which never sends a query back to the node.
#[derive(Debug)]
pub struct Forwarder {
    upstreams: Upstreams,
    own_address: SocketAddr,
    configured: Vec<SocketAddr>,
    system: Mutex<Option<(Instant, Vec<SocketAddr>)>>,
}

impl Forwarder {
    /// Forwards to `configured`, or if that is empty, to the servers in `/etc/resolv.conf`.
    pub fn new(own_address: SocketAddr, configured: Vec<SocketAddr>) -> Self {
        Self {
            upstreams: Upstreams::default(),
            own_address,
            configured,
            system: Mutex::default(),
        }
    }

    /// The response of the first server that handles the query, or SERVFAIL.
    pub async fn forward(&self, query: &Query, transport: Transport) -> Vec<u8> {
        let mut servers = self.servers().await;
        servers.retain(|server| !self.is_own(*server));
        self.upstreams.forward(query, transport, &servers).await
    }

    fn is_own(&self, server: SocketAddr) -> bool {
        let own = self.own_address;
        let covers = own.ip().is_unspecified() && server.ip().is_loopback();
        server.port() == own.port() && (server.ip() == own.ip() || covers)
    }

    async fn servers(&self) -> Vec<SocketAddr> {
        let cached = || self.system.lock();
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

/// The machine's name servers, with those of systemd-resolved in place of its stub.
pub fn system_servers() -> Vec<SocketAddr> {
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

async fn over_udp(request: &Request, bytes: &[u8], socket: UdpSocket) -> io::Result<Vec<u8>> {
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
    use hickory_proto::rr::Record;
    use tokio::sync::watch;

    use super::*;

    /// A server that gives every name the address 192.0.2.`number`, while its switch is on.
    async fn server(number: u8, is_on: bool) -> (SocketAddr, watch::Sender<bool>) {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let (switch, mut state) = watch::channel(is_on);
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
                state.wait_for(|is_on| *is_on).await.map(drop).unwrap();
                let mut message = op::Message::from_vec(&buffer[..length]).unwrap();
                message.metadata.message_type = op::MessageType::Response;
                let name = message.queries[0].name.clone();
                message.add_answer(Record::from_rdata(name, 1, ip(number).into()));
                socket
                    .send_to(&message.to_vec().unwrap(), client)
                    .await
                    .unwrap();
            }
        });
        (address, switch)
    }

    fn ip(number: u8) -> IpAddr {
        [192, 0, 2, number].into()
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_server_is_still_awaited_after_the_next_was_asked() {
        testkit::clock::start_ticking();
        let ((slow, switch), (silent, _off)) = (server(1, false).await, server(2, false).await);
        let (upstreams, servers) = (Upstreams::default(), [slow, silent]);
        let (addresses, _) = tokio::join!(upstreams.addresses("a.test", &servers), async {
            sleep(Duration::from_millis(2500)).await;
            switch.send_replace(true)
        });
        assert_eq!(addresses, [ip(1)]);
    }

    #[tokio::test]
    async fn a_silent_server_comes_last_until_it_responds_again() {
        let ((first, switch), (second, _on)) = (server(1, false).await, server(2, true).await);
        let (upstreams, servers) = (Upstreams::default(), [first, second]);
        assert_eq!(upstreams.addresses("a.test", &servers).await, [ip(2)]);
        assert!(upstreams.silent().contains_key(&first));
        switch.send_replace(true);
        let recovery = async { while upstreams.addresses("a.test", &servers).await != [ip(1)] {} };
        timeout(Duration::from_secs(60), recovery).await.unwrap();
    }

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
