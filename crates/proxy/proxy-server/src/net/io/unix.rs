//! Connections to Unix domain sockets.
//!
//! They are wrapped in a `TcpStream`: reading, writing, shutdown and polling are the same system
//! calls for both, so the rest of the proxy needs no second stream type. TCP-specific operations
//! (addresses, `TCP_NODELAY`, keepalive) must not be used on them.

use std::io;
use std::net::TcpStream as StdTcpStream;
use std::os::fd::OwnedFd;

use tokio::net::{TcpStream, UnixStream};

/// Connects to the Unix socket at `path`.
pub(crate) async fn connect_unix(path: &str) -> io::Result<TcpStream> {
    let stream = UnixStream::connect(path).await.map_err(|error| {
        let cause = match error.kind() {
            io::ErrorKind::NotFound => "no such socket".to_owned(),
            io::ErrorKind::ConnectionRefused => "nothing is listening on the socket".to_owned(),
            io::ErrorKind::WouldBlock => "the socket's accept queue is full".to_owned(),
            _ => error.to_string(),
        };
        io::Error::new(error.kind(), format!("unix:{path}: {cause}"))
    })?;
    let descriptor = OwnedFd::from(stream.into_std()?);
    TcpStream::from_std(StdTcpStream::from(descriptor))
}
