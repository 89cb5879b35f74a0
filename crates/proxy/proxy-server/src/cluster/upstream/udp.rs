//! Opens the upstream socket of a UDP session, within the cluster's connection limit.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket as StdUdpSocket};
use std::rc::Rc;

use tokio::net::UdpSocket;

use super::Upstream;
use crate::cluster::pool::OpenConnection;
use crate::cluster::shared::Permit;
use crate::stats::flags::ResponseFlag;

/// A UDP socket connected to one endpoint. It counts as a connection until it is dropped.
#[derive(Debug)]
pub(crate) struct UpstreamSocket {
    pub(crate) socket: UdpSocket,
    _permit: Permit,
    _active: OpenConnection,
}

/// Opens a socket to the endpoint at this index. Fails instead of waiting at the connection limit.
pub(crate) fn open_udp(
    upstream: &Rc<Upstream>,
    endpoint: usize,
) -> Result<UpstreamSocket, ResponseFlag> {
    let counters = upstream.counters();
    let Some(permit) = upstream.shared.connection_permit(&upstream.cluster.limits) else {
        counters.connection_overflows.increment();
        return Err(ResponseFlag::UpstreamOverflow);
    };
    counters.connections.increment();
    let address = upstream.endpoints[endpoint].address;
    let socket = match upstream.shared.dialer.is_granted(address, None) {
        true => connect(address),
        false => Err(io::ErrorKind::PermissionDenied.into()),
    };
    let socket = socket.map_err(|error| {
        counters.connect_failures.increment();
        tracing::debug!(%error, "failed to open an upstream UDP socket");
        ResponseFlag::UpstreamConnectFailure
    })?;
    Ok(UpstreamSocket {
        socket,
        _permit: permit,
        _active: OpenConnection::new(upstream.shared.clone(), upstream.worker),
    })
}

fn connect(address: SocketAddr) -> io::Result<UdpSocket> {
    let any = match address {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
    };
    let socket = StdUdpSocket::bind(any)?;
    socket.set_nonblocking(true)?;
    socket.connect(address)?;
    UdpSocket::from_std(socket)
}
