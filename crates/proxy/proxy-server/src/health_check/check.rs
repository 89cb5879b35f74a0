//! Runs one health check: a TCP connect, an HTTP request, a gRPC call or a series of steps, limited
//! in time and bytes.

mod grpc;
mod http2;
mod steps;

use std::borrow::Cow;
use std::io;
use std::net::SocketAddr;

use mesh_report::cause::Cause;
use proxy_config::compiled::{
    ClusterTls, HealthCheck, HealthCheckKind, ProxyProtocolVersion, UpstreamHttp, is_workload_ip,
};
use tls::TlsErrorKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

use super::connectors::Connectors;
use crate::cluster::causes::{io_cause, tls_cause};
use crate::cluster::{Dialer, server_name};
use crate::net::io::{Alpn, HandshakeError, Stream};
use crate::net::proxy_protocol::{AddressPair, encode_header};

/// The limit on response bytes read. Real heads are far shorter.
const HEAD_BYTES_MAX: usize = 16 * 1024;

/// Why a health check failed.
#[derive(Debug, thiserror::Error)]
pub enum HealthCheckError {
    /// The connection failed or broke.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The TLS handshake failed. It has no kind if the connection closed.
    #[error("{0}")]
    Tls(String, Option<TlsErrorKind>),
    /// This node cannot load the cluster's TLS files or Secrets.
    #[error("{0}")]
    Files(#[from] tls::LoadError),
    /// The connection, with its TLS handshake, was not established within the timeout.
    #[error("timed out connecting")]
    ConnectTimedOut,
    /// No complete response arrived within the timeout.
    #[error("timed out waiting for a response")]
    TimedOut,
    /// The port is closed, and the kernel connected the socket to itself, which can happen on
    /// loopback.
    #[error("nothing is listening on the port")]
    SelfConnect,
    /// The endpoint closed the connection before the end of the response head.
    #[error("the connection closed before a response")]
    Closed,
    /// The response is not HTTP/1, or its head is too large.
    #[error("the response is not valid HTTP/1")]
    NotHttp,
    /// The response status does not count as healthy.
    #[error("unexpected status {0}")]
    Status(u16),
    /// The endpoint violated HTTP/2 or reset the stream.
    #[error("{0}")]
    Http2(#[from] h2::Error),
    /// The call to the gRPC health service failed with this gRPC status.
    #[error("the gRPC health service returned status {0}")]
    Grpc(String),
    /// The gRPC health service reported a status other than `SERVING`.
    #[error("the gRPC health service reports that it is not serving")]
    NotServing,
    /// A step of a send-and-expect check failed.
    #[error("step {number}: {cause}")]
    Step {
        /// The step's position, from 1.
        number: usize,
        /// What happened instead.
        cause: io::Error,
    },
}

impl From<HandshakeError> for HealthCheckError {
    fn from(error: HandshakeError) -> Self {
        let kind = match &error {
            HandshakeError::Tls(error) => Some(error.kind()),
            HandshakeError::ClosedBeforeStart | HandshakeError::Closed(_) => None,
        };
        Self::Tls(error.to_string(), kind)
    }
}

impl HealthCheckError {
    /// What reports show of it. Only the log has its details.
    pub(crate) fn cause(&self) -> Cause {
        match self {
            Self::Io(error) => io_cause(error),
            Self::Tls(_, kind) => tls_cause(*kind),
            Self::Files(_) => Cause::TlsFailed,
            Self::ConnectTimedOut => Cause::ConnectTimeout,
            Self::TimedOut => Cause::ResponseTimeout,
            Self::SelfConnect => Cause::ConnectionRefused,
            Self::Closed => Cause::ConnectionReset,
            Self::Http2(error) if error.is_io() || error.is_remote() => Cause::ConnectionReset,
            Self::NotHttp | Self::Http2(_) => Cause::UnexpectedResponse,
            Self::Status(status) => Cause::Status(*status),
            Self::Grpc(status) => status
                .parse()
                .map_or(Cause::UnexpectedResponse, Cause::GrpcStatus),
            Self::NotServing => Cause::GrpcNotServing,
            Self::Step { number, .. } => Cause::ProbeStep(*number as u16),
        }
    }

    pub(super) fn is_timeout(&self) -> bool {
        matches!(self, Self::ConnectTimedOut | Self::TimedOut)
    }
}

/// Checks `address` once.
pub(crate) async fn check(
    mut address: SocketAddr,
    probe: &HealthCheck,
    dialer: &Dialer,
    connectors: &Connectors,
) -> Result<(), HealthCheckError> {
    address.set_port(probe.port.unwrap_or_else(|| address.port()));
    let deadline = Instant::now() + probe.timeout;
    let connected = timeout_at(deadline, connect(address, probe, dialer, connectors)).await;
    let stream = connected.unwrap_or(Err(HealthCheckError::ConnectTimedOut))?;
    let attempt = async {
        match &probe.kind {
            HealthCheckKind::Tcp => Ok(()),
            HealthCheckKind::Steps(list) => steps::check(stream, list, deadline).await,
            HealthCheckKind::Grpc { service, host } => {
                let default = default_host(address, probe);
                grpc::check(stream, service, host.as_deref().unwrap_or(&default)).await
            }
            HealthCheckKind::Http { path, host } => {
                let default = default_host(address, probe);
                let host = host.as_deref().unwrap_or(&default);
                let status = match (probe.http, stream.alpn()) {
                    (UpstreamHttp::H2, _) | (UpstreamHttp::Auto, Some(Alpn::Http2)) => {
                        http2::get_status(stream, path, host).await?
                    }
                    _ => get_status(stream, path, host).await?,
                };
                probe
                    .accepts(status)
                    .then_some(())
                    .ok_or(HealthCheckError::Status(status))
            }
        }
    };
    timeout_at(deadline, attempt)
        .await
        .unwrap_or(Err(HealthCheckError::TimedOut))
}

/// Opens the connection of a check, with its PROXY header and TLS handshake. It has no timeout.
pub(crate) async fn connect(
    address: SocketAddr,
    probe: &HealthCheck,
    dialer: &Dialer,
    connectors: &Connectors,
) -> Result<Stream, HealthCheckError> {
    let mut stream = dialer.connect(address, probe.socket.as_deref()).await?;
    if probe.socket.is_none() {
        stream = reject_self_connect(stream)?;
    }
    if let Some(version) = probe.proxy_protocol {
        // Version 1 has no LOCAL command, and some servers reject UNKNOWN, so it names this
        // connection.
        let addresses = match (version, &probe.socket) {
            (ProxyProtocolVersion::V1, None) => Some(AddressPair {
                client: stream.local_addr()?,
                local: address,
            }),
            _ => None,
        };
        stream
            .write_all(&encode_header(version, addresses.as_ref()))
            .await?;
    }
    let stream = match probe
        .tls
        .as_ref()
        .filter(|tls| !lacks_server_name(probe, tls))
    {
        None => Stream::from(stream),
        Some(tls) => {
            let connector = connectors.get(tls).await?;
            let probe_host = auto_sni_host(tls, &probe.kind);
            let host = tls.sni.as_deref().or(probe_host.as_deref());
            let host = host.or(probe.hostname.as_deref());
            let session = connector.session(host, address.ip());
            Stream::handshake(stream, &[], session.map_err(HandshakeError::Tls)?).await?
        }
    };
    Ok(stream)
}

/// Whether this is a connect-only check with no name to verify a certificate against. Such a check
/// skips TLS.
fn lacks_server_name(probe: &HealthCheck, tls: &ClusterTls) -> bool {
    let has_name = probe.hostname.is_some() || !tls.subject_alt_names.is_empty();
    probe.kind == HealthCheckKind::Tcp && tls.auto_sni && !has_name
}

/// The server name to send if the cluster has `auto_sni`: the check's configured host.
fn auto_sni_host<'a>(tls: &ClusterTls, kind: &'a HealthCheckKind) -> Option<Cow<'a, str>> {
    match kind {
        HealthCheckKind::Http { host, .. } | HealthCheckKind::Grpc { host, .. } if tls.auto_sni => {
            server_name(host.as_deref()?)
        }
        _ => None,
    }
}

/// The host to send if the check does not configure one.
fn default_host(address: SocketAddr, probe: &HealthCheck) -> String {
    match (&probe.hostname, &probe.socket) {
        (Some(name), _) => name.to_string(),
        (None, Some(_)) => "localhost".to_owned(),
        (None, None) if is_workload_ip(address.ip()) => format!("127.0.0.1:{}", address.port()),
        (None, None) => address.to_string(),
    }
}

/// Fails if `stream` is connected to itself.
fn reject_self_connect(stream: TcpStream) -> Result<TcpStream, HealthCheckError> {
    if stream.local_addr()? == stream.peer_addr()? {
        return Err(HealthCheckError::SelfConnect);
    }
    Ok(stream)
}

async fn get_status(mut stream: Stream, path: &str, host: &str) -> Result<u16, HealthCheckError> {
    let request = format!(
        "GET {path} HTTP/1.1\r\nhost: {host}\r\nuser-agent: skein-probe\r\naccept: */*\r\n\
         connection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::with_capacity(1024);
    let mut stream = stream.take(HEAD_BYTES_MAX as u64);
    loop {
        while let Some(end) = head_end(&response) {
            match status(&response).ok_or(HealthCheckError::NotHttp)? {
                // Skip an interim response.
                100 | 102..=199 => response.drain(..end),
                status => return Ok(status),
            };
        }
        if stream.read_buf(&mut response).await? == 0 {
            let is_too_large = stream.limit() == 0;
            return Err(if is_too_large {
                HealthCheckError::NotHttp
            } else {
                HealthCheckError::Closed
            });
        }
    }
}

/// The offset just past the first head in `response`.
fn head_end(response: &[u8]) -> Option<usize> {
    response
        .windows(4)
        .position(|window| window == b"\r\n\r\n")
        .map(|at| at + 4)
}

/// The status of `HTTP/1.x NNN`, followed by a space or the end of the line.
fn status(head: &[u8]) -> Option<u16> {
    let rest = head.strip_prefix(b"HTTP/1.")?;
    match rest {
        [minor, b' ', digits @ ..] if minor.is_ascii_digit() => {
            let (digits, rest) = digits.split_first_chunk::<3>()?;
            let is_delimited = matches!(rest.first(), Some(b' ' | b'\r'));
            let digits = std::str::from_utf8(digits).ok()?;
            let is_numeric = digits.bytes().all(|byte| byte.is_ascii_digit());
            digits.parse().ok().filter(|_| is_delimited && is_numeric)
        }
        _ => None,
    }
}

/// A fuzz target: the parsed status is the one in the head, whatever follows the head.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz_status(response: &[u8]) {
    let Some(end) = head_end(response) else {
        return;
    };
    assert_eq!(status(response), status(&response[..end]));
    if let Some(status) = status(response) {
        assert_eq!(&response[8..12], format!(" {status:03}").as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::net::TcpListener;

    use super::*;

    fn http() -> HealthCheck {
        HealthCheck {
            http: UpstreamHttp::H1,
            tls: None,
            socket: None,
            hostname: None,
            proxy_protocol: None,
            is_shared: true,
            kind: HealthCheckKind::Http {
                path: "/healthz".into(),
                host: None,
            },
            every: Duration::from_millis(50),
            timeout: Duration::from_secs(5),
            unhealthy_after: 1,
            healthy_after: 1,
            healthy_statuses: Box::default(),
            hold_new_endpoints: false,
            port: None,
            fail_closed: false,
            close_sessions: false,
        }
    }

    /// Checks a server that sends `response`. Returns the result and the request that it received.
    async fn probe(
        response: &'static [u8],
        probe: HealthCheck,
    ) -> (Result<(), HealthCheckError>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 1024];
            let length = stream.read(&mut request).await.unwrap();
            request.truncate(length);
            for part in response.chunks(7) {
                // The check may already have closed the connection.
                let _ = stream.write_all(part).await;
            }
            String::from_utf8(request).unwrap()
        });
        let result = check(address, &probe, &Dialer::default(), &Connectors::default()).await;
        (result, server.await.unwrap())
    }

    #[tokio::test]
    async fn any_2xx_passes_and_the_request_is_well_formed() {
        let (result, request) = probe(b"HTTP/1.1 204 No Content\r\nx: y\r\n\r\n", http()).await;
        assert!(result.is_ok(), "{result:?}");
        assert!(
            request.starts_with("GET /healthz HTTP/1.1\r\nhost: 127.0.0.1:"),
            "{request}"
        );
        assert!(request.ends_with("\r\n\r\n"), "{request}");
        let kind = HealthCheckKind::Http {
            path: "/".into(),
            host: Some("shop.example".into()),
        };
        let (result, request) =
            probe(b"HTTP/1.0 200\r\n\r\nbody", HealthCheck { kind, ..http() }).await;
        assert!(result.is_ok(), "{result:?}");
        assert!(request.contains("\r\nhost: shop.example\r\n"), "{request}");
    }

    #[tokio::test]
    async fn healthy_statuses_replace_the_default() {
        let custom = HealthCheck {
            healthy_statuses: [300..=399, 401..=401].into(),
            ..http()
        };
        for (response, passes) in [
            (&b"HTTP/1.1 399 X\r\n\r\n"[..], true),
            (b"HTTP/1.1 401 X\r\n\r\n", true),
            (b"HTTP/1.1 400 X\r\n\r\n", false),
            (b"HTTP/1.1 200 X\r\n\r\n", false),
        ] {
            let result = probe(response, custom.clone()).await.0;
            assert_eq!(result.is_ok(), passes, "{result:?}");
        }
    }

    #[tokio::test]
    async fn skips_interim_responses() {
        let response = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early\r\na: b\r\n\r\n\
            HTTP/1.1 200 OK\r\n\r\n";
        assert!(probe(response, http()).await.0.is_ok());
        let response = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 503 No\r\n\r\n";
        assert!(matches!(
            probe(response, http()).await.0,
            Err(HealthCheckError::Status(503))
        ));
    }

    #[tokio::test]
    async fn other_responses_fail() {
        let status = probe(b"HTTP/1.1 302 Found\r\n\r\n", http()).await.0;
        assert!(
            matches!(status, Err(HealthCheckError::Status(302))),
            "{status:?}"
        );
        for garbage in [
            &b"SSH-2.0-x\r\n\r\n"[..],
            b"HTTP/1.1 2000 OK\r\n\r\n",
            b"HTTP/1.1 +20 OK\r\n\r\n",
            b"HTTP/2 200\r\n\r\n",
        ] {
            let error = probe(garbage, http()).await.0;
            assert!(matches!(error, Err(HealthCheckError::NotHttp)), "{error:?}");
        }
        let closed = probe(b"HTTP/1.1 200 OK\r\n", http()).await.0;
        assert!(
            matches!(closed, Err(HealthCheckError::Closed)),
            "{closed:?}"
        );
    }

    #[tokio::test]
    async fn an_http2_cluster_is_checked_over_http2() {
        for (status, good) in [(204, true), (404, true), (200, false), (503, false)] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let server = tokio::spawn(async move {
                let (stream, _) = listener.accept().await.unwrap();
                let mut connection = h2::server::handshake(stream).await.unwrap();
                let (request, mut respond) = connection.accept().await.unwrap().unwrap();
                let response = ::http::Response::builder().status(status).body(()).unwrap();
                respond.send_response(response, true).unwrap();
                while connection.accept().await.is_some() {}
                request.uri().path().to_owned()
            });
            let probe = HealthCheck {
                http: UpstreamHttp::H2,
                healthy_statuses: [204..=204, 400..=499].into(),
                ..http()
            };
            let result = check(address, &probe, &Dialer::default(), &Connectors::default()).await;
            assert_eq!(result.is_ok(), good, "{result:?}");
            assert_eq!(server.await.unwrap(), "/healthz");
        }
    }

    #[tokio::test]
    async fn rejects_an_oversized_head() {
        static ENDLESS: [u8; HEAD_BYTES_MAX + 100] = [b'x'; HEAD_BYTES_MAX + 100];
        let error = probe(&ENDLESS, http()).await.0;
        // Closing with unread bytes may reset the server's end, but never ours.
        assert!(matches!(error, Err(HealthCheckError::NotHttp)), "{error:?}");
    }

    #[tokio::test]
    async fn a_silent_endpoint_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let probe = HealthCheck {
            timeout: Duration::from_millis(50),
            ..http()
        };
        assert!(matches!(
            check(address, &probe, &Dialer::default(), &Connectors::default()).await,
            Err(HealthCheckError::TimedOut)
        ));
    }

    #[tokio::test]
    async fn a_tcp_check_only_connects() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let tcp = HealthCheck {
            kind: HealthCheckKind::Tcp,
            ..http()
        };
        assert!(
            check(address, &tcp, &Dialer::default(), &Connectors::default())
                .await
                .is_ok()
        );
        drop(listener);
        assert!(matches!(
            check(address, &tcp, &Dialer::default(), &Connectors::default()).await,
            Err(HealthCheckError::Io(_))
        ));
    }

    #[tokio::test]
    async fn detects_a_socket_connected_to_itself() {
        // Force the self-connection that the kernel otherwise makes by chance.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = socket.local_addr().unwrap();
        let stream = socket.connect(address).await.unwrap();
        assert!(matches!(
            reject_self_connect(stream),
            Err(HealthCheckError::SelfConnect)
        ));
    }
}
