//! Asks a service port whether one of its instances is usable, without making a call.
//!
//! The query is the mutual TLS handshake of a call, in which the client also offers [`ALPN`]. Once
//! it has verified the client, the node sends one byte and closes the connection.

use std::io;
use std::net::SocketAddr;

use proxy_config::compiled::ResourceName;
use tls::service::{ServiceCertificates, ServiceId};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::net::io::Stream;

pub(super) const ALPN: &str = "skein-health";
/// Version 0.3 starts HTTP/2 instead, and its SETTINGS frame begins with this byte too.
const USABLE: u8 = 0;
const FAILING: u8 = 1;

/// Whether the instance of `service` with this server name is usable. A node without a valid
/// certificate cannot query, and assumes that it is.
///
/// # Errors
/// The node was not reached or not authenticated, or lacks the instance. The caller sets the timeout.
pub async fn is_instance_usable(
    certificates: &ServiceCertificates,
    service_port: SocketAddr,
    service: &ResourceName,
    server_name: &str,
) -> io::Result<bool> {
    let expected = ServiceId::service(service.namespace.clone(), service.name.clone());
    let Some(session) = certificates.query(&expected, server_name, ALPN) else {
        return Ok(true);
    };
    let socket = TcpStream::connect(service_port).await?;
    socket.set_nodelay(true)?;
    let stream = Stream::handshake(socket, &[], session).await;
    let mut stream = stream.map_err(io::Error::other)?;
    Ok(stream.read_u8().await? == USABLE)
}

/// Responds to a client that has been authenticated.
pub(super) async fn respond(mut stream: Stream, is_failing: bool) -> io::Result<()> {
    let response = if is_failing { FAILING } else { USABLE };
    stream.write_u8(response).await?;
    stream.shutdown().await
}
