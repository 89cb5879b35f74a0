//! Opens one connection. The server's kernel must respond promptly; its process may be slow.

use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use model::HostPort;
use rpc::Session;
use socket2::SockRef;
use tls::Dialer;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The time for DNS and the TCP handshake.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for TLS and the server's SETTINGS. Giving up sooner would waste a busy server's work.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// `TCP_USER_TIMEOUT`: the connection fails if the server's kernel accepts no data for this long.
const ACK_TIMEOUT: Duration = Duration::from_secs(15);

/// Why there is no connection to a server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DialError {
    /// Its port cannot be reached.
    #[error("{0}")]
    Unreachable(String),
    /// The handshake failed, perhaps because this node's credentials are out of date.
    #[error("{0}")]
    Handshake(String),
    /// It is slow, or the dial still waits for the budget.
    #[error("timed out")]
    TimedOut,
}

/// Returns the session and the future that drives it.
pub(crate) async fn dial(
    server: &HostPort,
    dialer: Dialer,
) -> Result<(Session, BoxFuture<'static, ()>), DialError> {
    let (host, authority) = (server.host().to_string(), server.to_string());
    let socket = connect(&authority).await;
    let socket = socket.map_err(|error| DialError::Unreachable(error.to_string()))?;
    let handshake = Box::pin(async move {
        let stream = dialer.open(socket, &host, &authority).await?;
        Session::open(stream, authority).await
    });
    let opened = timeout(HANDSHAKE_TIMEOUT, handshake).await;
    let opened = opened.map_err(|_| DialError::TimedOut)?;
    opened.map_err(|error| DialError::Handshake(error.to_string()))
}

async fn connect(authority: &str) -> io::Result<TcpStream> {
    let socket = timeout(CONNECT_TIMEOUT, TcpStream::connect(authority)).await??;
    // Without the option, the session's own pings find a dead machine, though later.
    let _ = SockRef::from(&socket).set_tcp_user_timeout(Some(ACK_TIMEOUT));
    Ok(socket)
}
