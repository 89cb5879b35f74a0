//! Ports for the demo that nothing else uses, now and until its nodes listen there.
//!
//! Never gives one number twice, and none that the system hands out by itself: between the choice
//! and the listening, any connection on the machine could get such a port.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::ops::Range;

/// Below the ports that Linux gives to connections (`net.ipv4.ip_local_port_range`, from 32768).
const PORT_RANGE: Range<u16> = 10_000..32_768;
/// Tries before it is said that no port is free.
const ATTEMPTS: usize = 100;

/// Whether well-known ports are tried first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ports {
    /// The documented ports, any free one where one is taken: for people.
    Documented,
    /// Any free port: many runs at one time do not meet.
    Any,
}

/// Chooses the ports of one run.
pub(super) struct FreePorts {
    ports: Ports,
    /// Given already, on whatever address.
    assigned: BTreeSet<u16>,
}

impl FreePorts {
    pub(super) fn new(ports: Ports) -> Self {
        let given = BTreeSet::new();
        Self {
            ports,
            assigned: given,
        }
    }

    /// A port that is free on each of `ips`, for TCP and for UDP: the documented one if this run
    /// may have it.
    pub(super) fn port(&mut self, ips: &[IpAddr], documented: u16) -> io::Result<u16> {
        if self.ports == Ports::Documented && is_free(ips, documented) {
            return Ok(documented);
        }
        let mut candidates = (0..ATTEMPTS).map(|_| rand::random_range(PORT_RANGE));
        candidates
            .find(|&port| is_free(ips, port) && self.assigned.insert(port))
            .ok_or_else(|| io::Error::other(format!("none of {ATTEMPTS} was free on {ips:?}")))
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
    fn no_port_is_given_twice_nor_one_that_a_connection_may_get() {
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
    fn a_documented_port_that_is_taken_gives_way_to_another() {
        let taken = TcpListener::bind((LOCAL, 0)).unwrap();
        let documented = taken.local_addr().unwrap().port();
        let mut free = FreePorts::new(Ports::Documented);
        assert_ne!(free.port(&[LOCAL], documented).unwrap(), documented);
    }
}
