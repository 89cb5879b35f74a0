//! Opens connections: TCP, a forward proxy's tunnel, TLS, and then the HTTP handshake.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::Uri;
use http::uri::Authority;
use http_body_util::Full;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::guard::Guard;
use crate::https_proxy::HttpsProxy;
use crate::message::Error;
use crate::resolver::Resolver;
use crate::socket::socket_for;
use crate::tls_stream::TlsStream;
use crate::trust::Trust;

/// How long one address is tried alone, before the next is tried beside it (RFC 8305, 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// An HTTP/2 connection with calls in flight is pinged after this long without a frame, and closed
/// if the same time passes again.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum size of a response head.
const HEAD_BYTES_MAX: u32 = 64 << 10;

/// A server: the scheme, host and port of a URL.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Origin {
    pub(crate) is_https: bool,
    pub(crate) authority: Authority,
}

impl Origin {
    pub(crate) fn of(uri: &Uri) -> Result<Self, Error> {
        match (uri.scheme_str(), uri.authority()) {
            (Some(scheme @ ("http" | "https")), Some(authority))
                if !authority.as_str().contains('@') =>
            {
                Ok(Self {
                    is_https: scheme == "https",
                    authority: authority.clone(),
                })
            }
            _ => Err(Error::Failed(
                "the URI must be an http or https URL without credentials".into(),
            )),
        }
    }

    /// The host, without the brackets of an IPv6 address.
    fn host(&self) -> &str {
        self.authority.host().trim_matches(['[', ']'])
    }

    fn port(&self) -> u16 {
        let default = if self.is_https { 443 } else { 80 };
        self.authority.port_u16().unwrap_or(default)
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Opens connections to one server. Each is driven by a task, which ends when its sender is dropped
/// or the server closes it. Its errors reach the calls that use it.
pub(crate) struct Connector {
    origin: Origin,
    resolver: Resolver,
    proxy_resolver: OnceLock<Resolver>,
    passed_over: PassedOver,
    trust: Arc<Trust>,
    pub(crate) guard: Option<Guard>,
}

impl Connector {
    pub(crate) fn new(origin: Origin, trust: Arc<Trust>, guard: Option<Guard>) -> Self {
        Self {
            resolver: Resolver::new(origin.host(), origin.port()),
            proxy_resolver: OnceLock::new(),
            passed_over: PassedOver::default(),
            origin,
            trust,
            guard,
        }
    }

    pub(crate) async fn http1(&self) -> Result<http1::SendRequest<Full<Bytes>>, Error> {
        let stream = TokioIo::new(self.open(false).await?);
        let handshake = http1::Builder::new()
            .max_buf_size(HEAD_BYTES_MAX as usize)
            .handshake(stream);
        let (sender, connection) = handshake.await.map_err(|error| self.failure(&error))?;
        tokio::spawn(connection);
        Ok(sender)
    }

    pub(crate) async fn http2(&self) -> Result<http2::SendRequest<Full<Bytes>>, Error> {
        let stream = TokioIo::new(self.open(true).await?);
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_INTERVAL)
            .max_header_list_size(HEAD_BYTES_MAX);
        let handshake = builder.handshake(stream).await;
        let (sender, connection) = handshake.map_err(|error| self.failure(&error))?;
        tokio::spawn(connection);
        Ok(sender)
    }

    /// A connection to the server, and the address of its first hop.
    async fn connect(&self) -> Result<(TcpStream, SocketAddr), Error> {
        let origin = &self.origin;
        let proxy = HttpsProxy::select(origin.host(), origin.port());
        let Some(proxy) = proxy.filter(|_| origin.is_https) else {
            let addresses = self.resolver.addresses().await?;
            if let Some(guard) = &self.guard {
                guard.admit(&addresses)?;
            }
            let connected = self.passed_over.connect(&addresses).await;
            return connected.map_err(|error| self.failure(&error));
        };
        let resolver = || Resolver::new(proxy.host.trim_matches(['[', ']']), proxy.port);
        let resolver = self.proxy_resolver.get_or_init(resolver);
        let target = format!("{}:{}", origin.authority.host(), origin.port());
        let tunnel = async {
            let addresses = resolver.addresses().await.map_err(io::Error::other)?;
            let (mut socket, address) = self.passed_over.connect(&addresses).await?;
            proxy.tunnel(&mut socket, &target).await?;
            Ok((socket, address))
        };
        tunnel.await.map_err(|error: io::Error| {
            let action = format!("cannot connect to {target} through the proxy {proxy}");
            Error::caused_by(&action, &error)
        })
    }

    async fn open(&self, http2: bool) -> Result<Box<dyn Stream>, Error> {
        let (socket, address) = self.connect().await?;
        if !self.origin.is_https {
            return Ok(Box::new(socket));
        }
        let context = self.trust.context().await?;
        let name = Some(self.origin.host().trim_end_matches('.'));
        let session = match http2 {
            true => context.session(name, address.ip()),
            false => context.session_http1(name, address.ip()),
        };
        let session = session.map_err(|error| self.failure(&error))?;
        let stream = TlsStream::handshake(socket, session).await;
        let stream = stream.map_err(|error| self.failure(&error))?;
        if http2 && stream.alpn() != Some(b"h2") {
            let error = io::Error::other("the server does not offer HTTP/2 in ALPN");
            return Err(self.failure(&error));
        }
        Ok(Box::new(stream))
    }

    fn failure(&self, error: &(dyn std::error::Error + 'static)) -> Error {
        let action = format!("cannot connect to {}", self.origin.authority);
        Error::caused_by(&action, error)
    }
}

/// The addresses that were silent or refused when a later one accepted. They are tried last, so that
/// only one connection waits for them (RFC 8305, 4).
#[derive(Default)]
struct PassedOver(Mutex<Vec<SocketAddr>>);

impl PassedOver {
    async fn connect(&self, addresses: &[SocketAddr]) -> io::Result<(TcpStream, SocketAddr)> {
        let mut ordered = addresses.to_vec();
        let known = self.0.lock().clone();
        ordered.sort_by_key(|address| known.contains(address));
        let (socket, winner) = connect_to_any(&ordered).await?;
        let mut passed_over = self.0.lock();
        passed_over.retain(|address| *address != winner && ordered.contains(address));
        for address in ordered.into_iter().take_while(|it| *it != winner) {
            if !passed_over.contains(&address) {
                passed_over.push(address);
            }
        }
        Ok((socket, winner))
    }
}

/// Tries the addresses in order, without waiting long for one that does not respond. The error is
/// that of the last one to fail.
async fn connect_to_any(addresses: &[SocketAddr]) -> io::Result<(TcpStream, SocketAddr)> {
    let mut untried = addresses.iter().copied();
    let mut attempts = JoinSet::new();
    let mut last_error = io::Error::other("the host has no address");
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(async move {
                let socket = socket_for(address)?.connect(address).await?;
                socket.set_nodelay(true)?;
                Ok((socket, address))
            });
        }
        match tokio::time::timeout(ATTEMPT_DELAY, attempts.join_next()).await {
            Ok(Some(ended)) => match ended? {
                Ok(connected) => return Ok(connected),
                Err(error) => last_error = error,
            },
            Ok(None) => return Err(last_error),
            Err(_elapsed) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn tries_the_next_address_when_one_refuses() {
        let not_listening = TcpSocket::new_v4().unwrap();
        not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let refusing = not_listening.local_addr().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listening = listener.local_addr().unwrap();

        let (_, address) = connect_to_any(&[refusing, listening]).await.unwrap();
        assert_eq!(address, listening);
        let error = connect_to_any(&[refusing]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn an_address_that_was_passed_over_is_tried_last() {
        let first = TcpSocket::new_v4().unwrap();
        first.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let second = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [first.local_addr().unwrap(), second.local_addr().unwrap()];
        let passed_over = PassedOver::default();
        let winner = async || passed_over.connect(&addresses).await.unwrap().1;

        assert_eq!(winner().await, addresses[1]);
        let _first = first.listen(8).unwrap();
        assert_eq!(winner().await, addresses[1]);
        drop(second);
        assert_eq!(winner().await, addresses[0]);
        assert_eq!(*passed_over.0.lock(), addresses[1..]);
    }
}
