//! Opens the relay's connections in the machine's network, if they are permitted.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::{Socket, TcpKeepalive, Type};
use tokio::net::{TcpStream, UdpSocket};

use crate::addresses::is_outside;
use crate::dns::OutsideResolver;
use crate::egress::Egress;
use crate::host_port::HostPort;
use crate::namespace::Namespace;
use crate::sockets;

/// The application's own probes end at the relay, so these keep NAT state and find dead peers.
const KEEPALIVE: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Dialer {
    pub(crate) egress: Arc<Egress>,
    pub(crate) resolver: Arc<OutsideResolver>,
    pub(crate) namespace: Namespace,
    pub(crate) host_ports: Vec<HostPort>,
}

impl Dialer {
    pub(super) async fn tcp(&self, destination: SocketAddr) -> io::Result<TcpStream> {
        let socket = self.start_connecting(destination, Type::STREAM).await?;
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
        let stream = TcpStream::from_std(socket.into())?;
        stream.writable().await?;
        // A host that has sent data and then a reset was connected, and its data is delivered first.
        if rustix::io::ioctl_fionread(&stream)? == 0
            && let Some(error) = stream.take_error()?
        {
            return Err(error);
        }
        Ok(stream)
    }

    pub(super) async fn udp(&self, destination: SocketAddr) -> io::Result<UdpSocket> {
        UdpSocket::from_std(
            self.start_connecting(destination, Type::DGRAM)
                .await?
                .into(),
        )
    }

    /// Completes when `destination` is no longer permitted.
    pub(super) async fn denied(&self, destination: SocketAddr) {
        match self.is_name_server(destination) || self.is_host_port(destination) {
            true => std::future::pending().await,
            false => self.egress.denied(destination).await,
        }
    }

    /// The rules send the relay only the protocol that was chosen.
    fn is_host_port(&self, destination: SocketAddr) -> bool {
        self.host_ports.iter().any(|it| it.covers(destination))
    }

    /// The rules redirect only the servers that `resolv.conf` had at the start.
    fn is_name_server(&self, destination: SocketAddr) -> bool {
        destination.port() == 53 && self.resolver.has_server(destination)
    }

    async fn start_connecting(&self, destination: SocketAddr, kind: Type) -> io::Result<Socket> {
        if self.is_name_server(destination) {
            let redirected = SocketAddr::from(([127, 0, 0, 1], 53));
            return self.namespace.call(move || connect(redirected, kind)).await;
        }
        if self.is_host_port(destination) {
            return connect(destination, kind);
        }
        if !is_outside(destination.ip()) {
            return Err(io::ErrorKind::NetworkUnreachable.into());
        }
        if !self.egress.check(destination) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let socket = connect(destination, kind)?;
        // A route of the machine can give any destination a loopback source.
        match socket.local_addr()?.as_socket() {
            Some(source) if !source.ip().is_loopback() => Ok(socket),
            _ => Err(io::ErrorKind::NetworkUnreachable.into()),
        }
    }
}

fn connect(destination: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = sockets::unbound(destination.ip(), kind)?;
    match socket.connect(&destination.into()) {
        Err(error) if error.raw_os_error() != Some(nix::libc::EINPROGRESS) => Err(error),
        _ => Ok(socket),
    }
}
