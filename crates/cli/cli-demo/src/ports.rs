//! Free ports for the demo.
//!
//! Ports come from outside the ephemeral range. Otherwise any outgoing connection on the machine
//! could take one before a node binds it.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::ops::Range;

/// Below Linux's ephemeral range (`net.ipv4.ip_local_port_range`, from 32768).
const PORT_RANGE: Range<u16> = 10_000..32_768;
/// Random ports to try before giving up.
const ATTEMPTS: usize = 100;

/// Whether well-known ports are tried first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ports {
    /// Prefer the documented ports, and fall back to any free one.
    Documented,
    /// Use any free port, so that concurrent runs do not collide.
    Any,
}

/// Chooses the ports of one run.
pub(crate) struct FreePorts {
    ports: Ports,
    /// Ports already handed out, on any address.
    assigned: BTreeSet<u16>,
}

impl FreePorts {
    pub(crate) fn new(ports: Ports) -> Self {
        let given = BTreeSet::new();
        Self {
            ports,
            assigned: given,
        }
    }

    /// Returns a port that is free for TCP and UDP on all of `ips`, preferring `documented` under
    /// [`Ports::Documented`].
    pub(crate) fn port(&mut self, ips: &[IpAddr], documented: u16) -> io::Result<u16> {
        if self.ports == Ports::Documented && is_free(ips, documented) {
            return Ok(documented);
        }
        let mut candidates = (0..ATTEMPTS).map(|_| rand::random_range(PORT_RANGE));
        candidates
            .find(|&port| is_free(ips, port) && self.assigned.insert(port))
            .ok_or_else(|| {
                io::Error::other(format!("no free port on {ips:?} after {ATTEMPTS} attempts"))
            })
    }
}

fn is_free(ips: &[IpAddr], port: u16) -> bool {
    ips.iter()
        .all(|&ip| TcpListener::bind((ip, port)).is_ok() && UdpSocket::bind((ip, port)).is_ok())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const LOCAL: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    #[test]
    fn ports_are_unique_and_not_ephemeral() {
        let mut free = FreePorts::new(Ports::Any);
        let ports: Vec<u16> = (0..2000)
            .map(|_| free.port(&[LOCAL], 80).unwrap())
            .collect();
        assert_eq!(BTreeSet::from_iter(&ports).len(), ports.len());
        assert!(
            ports.iter().all(|port| PORT_RANGE.contains(port)),
            "{ports:?}"
        );
    }

    #[test]
    fn falls_back_when_the_documented_port_is_in_use() {
        let taken = TcpListener::bind((LOCAL, 0)).unwrap();
        let documented = taken.local_addr().unwrap().port();
        let mut free = FreePorts::new(Ports::Documented);
        assert_ne!(free.port(&[LOCAL], documented).unwrap(), documented);
    }
}
