//! Finds out how a static instance listens, without connecting to it.

use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;

use node_base::blocking;
use node_base::state::active_config::ActiveConfig;
use proxy_config::Address;
use proxy_config::compiled::ProbeMode;
use rustix::io::Errno;
use service_local::owner;
use tokio::sync::watch;

use crate::instances::InstanceSpec;
use crate::static_owner::StaticOwner;

/// Completes `spec` with the state of its sockets, and drops further ports that another user holds.
pub(super) async fn survey(
    mut spec: InstanceSpec,
    active: &watch::Receiver<Arc<ActiveConfig>>,
) -> InstanceSpec {
    for port in std::mem::take(&mut spec.other_ports) {
        let owner = StaticOwner {
            service: spec.service.clone(),
            address: port.address.clone(),
            active: active.clone(),
        };
        if owner.other_user().await.is_none() {
            spec.other_ports.push(port);
        }
    }
    let service = active
        .borrow()
        .compiled
        .config
        .services
        .get(&spec.service)
        .cloned();
    let is_passive = service.is_some_and(|it| it.probe_mode == ProbeMode::Passive);
    blocking::run(move || {
        // An active probe knows better: a port that DNAT publishes has no listener.
        spec.is_ready = !is_passive || may_listen(&spec.address);
        spec.bound = wildcard(&spec.address);
        for port in &mut spec.other_ports {
            port.bound = wildcard(&port.address);
        }
        spec
    })
    .await
}

fn wildcard(address: &Address) -> Option<IpAddr> {
    let Address::Ip(address) = address else {
        return None;
    };
    Some(owner::of_local_listener(*address).ok()??.address.ip()).filter(IpAddr::is_unspecified)
}

/// Nothing is known about the address of another machine.
fn may_listen(address: &Address) -> bool {
    match address {
        Address::Ip(address) => match UdpSocket::bind((address.ip(), 0)) {
            Err(error) if error.kind() == ErrorKind::AddrNotAvailable => true,
            _ => !matches!(owner::of_listener(*address), Ok(None)),
        },
        // A live stream socket has the wrong type, while a file that was left behind refuses.
        Address::Unix(path) => {
            let connected = UnixDatagram::unbound().and_then(|it| it.connect(&**path));
            connected.is_err_and(|it| Errno::from_io_error(&it) == Some(Errno::PROTOTYPE))
        }
        Address::Name(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn a_port_listens_only_after_listen() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = Address::Ip(socket.local_addr().unwrap());
        assert!(!may_listen(&address));
        let _listener = socket.listen(1).unwrap();
        assert!(may_listen(&address) && wildcard(&address).is_none());
    }

    #[test]
    fn a_unix_listener_is_found_without_a_connection() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let address = Address::Unix(path.to_str().unwrap().into());
        assert!(!may_listen(&address));
        let listener = UnixListener::bind(&path).unwrap();
        assert!(may_listen(&address));
        listener.set_nonblocking(true).unwrap();
        assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    }
}
