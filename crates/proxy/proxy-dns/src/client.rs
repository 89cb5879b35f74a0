//! Sends queries to the configured servers the way glibc does: one server at a time, in order.
//!
//! The next server is queried only after a timeout or an error. NXDOMAIN and an empty response are
//! final, so a name that the first server handles never reaches another one.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::message::{Records, Request, Response};
use crate::settings::Settings;

/// The longest chain of aliases that is followed with further queries.
pub(crate) const ALIASES_MAX: usize = 8;
/// Minimum timeout of a TCP exchange, where one lost packet costs a second or more.
const TCP_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// No server gave a usable response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct QueryError {
    pub(crate) text: String,
    /// The rest of the search list is still tried: glibc does that after SERVFAIL.
    pub(crate) continues_search: bool,
}

/// Why one server gave no usable response.
#[derive(Debug, thiserror::Error)]
enum ServerError {
    #[error("timed out")]
    Timeout,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Code(ResponseCode),
    #[error("the server does not recurse")]
    Referral,
    #[error("malformed response")]
    Malformed,
}

/// A stub resolver without a cache.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) settings: Settings,
    /// With `rotate`, the server at which the next lookup starts.
    next_server: AtomicUsize,
}

impl Client {
    pub(crate) fn new(settings: Settings) -> Self {
        let next_server = AtomicUsize::new(rand::random::<u8>().into());
        Self {
            settings,
            next_server,
        }
    }

    /// The records of each of `types`, in that order.
    pub(crate) async fn lookup(
        &self,
        name: &Name,
        types: &[RecordType],
    ) -> Vec<Result<Records, QueryError>> {
        let mut results = self.query_servers(name, types).await;
        for (result, of) in results.iter_mut().zip(types) {
            for _ in 0..ALIASES_MAX {
                let Ok(Records {
                    alias: Some(alias),
                    ttl,
                    ..
                }) = result
                else {
                    break;
                };
                let alias_ttl = *ttl;
                let followed = self.query_servers(alias, &[*of]).await.remove(0);
                *result = followed.map(|records| Records {
                    ttl: records.ttl.into_iter().chain(alias_ttl).min(),
                    ..records
                });
            }
        }
        results
    }

    /// All `types` go to the same server at once. A server that responds to one of them is the last
    /// one queried, so a server that mishandles AAAA does not leak the name to the next.
    pub(crate) async fn query_servers(
        &self,
        name: &Name,
        types: &[RecordType],
    ) -> Vec<Result<Records, QueryError>> {
        let settings = &self.settings;
        let count = settings.servers.len();
        let first = match settings.rotate {
            true => self.next_server.fetch_add(1, Ordering::Relaxed) % count,
            false => 0,
        };
        let mut queries: Vec<_> = types
            .iter()
            .map(|of| Pending::new(settings, name, *of))
            .collect();
        for step in 0..count * settings.attempts as usize {
            let index = (first + step) % count;
            join_all(queries.iter_mut().map(|query| query.attempt(index))).await;
            if !queries.iter().any(|query| query.is_final(index)) {
                continue;
            }
            // The query that matters may have been lost, or dropped for arriving with another.
            let mut found = queries.iter().flat_map(|query| &query.records);
            if found.all(|records| records.data.is_empty()) {
                for query in queries
                    .iter_mut()
                    .filter(|query| query.has_timed_out(index))
                {
                    query.attempt(index).await;
                }
            }
            break;
        }
        queries.into_iter().map(Pending::finish).collect()
    }
}

/// One query across its attempts.
struct Pending<'a> {
    settings: &'a Settings,
    request: Request,
    /// By server. They stay open, so that a slow response to one attempt serves the next.
    sockets: Vec<Option<UdpSocket>>,
    /// The last error of each server.
    errors: Vec<Option<ServerError>>,
    is_servfail: bool,
    records: Option<Records>,
}

impl<'a> Pending<'a> {
    fn new(settings: &'a Settings, name: &Name, record_type: RecordType) -> Self {
        let request = Request {
            id: rand::random(),
            query: Query::query(name.clone(), record_type),
        };
        Self {
            settings,
            request,
            sockets: settings.servers.iter().map(|_| None).collect(),
            errors: settings.servers.iter().map(|_| None).collect(),
            is_servfail: false,
            records: None,
        }
    }

    /// Whether the server at `index` has settled the query. Errors such as FORMERR are about the
    /// query, so glibc asks no other server.
    fn is_final(&self, index: usize) -> bool {
        use ResponseCode::{NotImp, Refused, ServFail};
        match self.errors[index] {
            _ if self.records.is_some() => true,
            Some(ServerError::Code(code)) => !matches!(code, ServFail | Refused | NotImp),
            _ => false,
        }
    }

    fn has_timed_out(&self, index: usize) -> bool {
        self.records.is_none() && matches!(self.errors[index], Some(ServerError::Timeout))
    }

    async fn attempt(&mut self, index: usize) {
        let mut result = self.exchange(index, self.settings.edns).await;
        // RFC 6891, section 7: this is how servers without EDNS respond to it.
        let rejects_edns = matches!(
            result,
            Err(ServerError::Code(
                ResponseCode::FormErr | ResponseCode::NotImp
            ))
        );
        if self.settings.edns && rejects_edns {
            result = self.exchange(index, false).await;
        }
        match result {
            Ok(records) => self.records = Some(records),
            Err(error) => {
                if let ServerError::Code(code) = error {
                    self.is_servfail = code == ResponseCode::ServFail;
                }
                self.errors[index] = Some(error);
            }
        }
    }

    async fn exchange(&mut self, index: usize, with_edns: bool) -> Result<Records, ServerError> {
        let bytes = self.request.encode(with_edns)?;
        let limit = self.settings.timeout_of(index);
        let mut response = Response::Truncated;
        if !self.settings.tcp_only {
            let exchange = timeout(limit, self.over_udp(index, &bytes));
            response = exchange.await.map_err(|_| ServerError::Timeout)??;
        }
        if matches!(response, Response::Truncated) {
            let exchange = timeout(limit.max(TCP_TIMEOUT_MIN), self.over_tcp(index, &bytes));
            response = exchange.await.map_err(|_| ServerError::Timeout)??;
        }
        match response {
            Response::Records(records) => Ok(records),
            Response::Error(code) => Err(ServerError::Code(code)),
            Response::Referral => Err(ServerError::Referral),
            Response::Truncated | Response::Malformed => Err(ServerError::Malformed),
        }
    }

    /// Each query has its own connected socket, so a forged response must guess port and ID.
    async fn over_udp(&mut self, index: usize, bytes: &[u8]) -> io::Result<Response> {
        let socket = match &mut self.sockets[index] {
            Some(socket) => socket,
            empty => empty.insert(connect_udp(self.settings.servers[index]).await?),
        };
        socket.send(bytes).await?;
        loop {
            let ready = socket.ready(Interest::READABLE | Interest::ERROR).await?;
            // ICMP "port unreachable": no server listens there.
            if ready.is_error() {
                let take = || {
                    socket
                        .take_error()?
                        .ok_or_else(|| io::ErrorKind::WouldBlock.into())
                };
                if let Ok(error) = socket.try_io(Interest::ERROR, take) {
                    return Err(error);
                }
            }
            // Allocated only now, and large enough for servers that ignore the announced size.
            let mut datagram = Vec::with_capacity(u16::MAX.into());
            match socket.try_recv_buf(&mut datagram) {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }
            if let Some(response) = self.request.decode(&datagram) {
                return Ok(response);
            }
        }
    }

    async fn over_tcp(&self, index: usize, bytes: &[u8]) -> io::Result<Response> {
        let stream = TcpStream::connect(self.settings.servers[index]).await?;
        let message = exchange_over(stream, bytes).await?;
        Ok(self.request.decode(&message).unwrap_or(Response::Malformed))
    }

    fn finish(self) -> Result<Records, QueryError> {
        self.records.ok_or_else(|| {
            let errors = self.settings.servers.iter().zip(&self.errors);
            let errors = errors
                .filter_map(|(server, error)| Some(format!("{} at {server}", error.as_ref()?)));
            let errors = errors.collect::<Vec<_>>().join(", ");
            let Query {
                name, query_type, ..
            } = &self.request.query;
            QueryError {
                text: format!("{name} {query_type}: {errors}"),
                continues_search: self.is_servfail,
            }
        })
    }
}

/// Sends one message, and reads the response (RFC 1035, 4.2.2).
pub(crate) async fn exchange_over(mut stream: TcpStream, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes(), bytes].concat())
        .await?;
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub(crate) async fn connect_udp(server: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    Ok(socket)
}
