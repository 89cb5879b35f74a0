//! Limits the concurrent handshakes on one port.
//!
//! A source may hold only as many permits as remain free, so no single source can lock others out
//! ("Dynamic Queue Length Thresholds", Choudhury and Hahne, 1998).

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// Maximum concurrent handshakes per port. Further connections are closed immediately.
pub(crate) const HANDSHAKES_MAX: usize = 1024;

/// The permits held on one port, by source.
#[derive(Debug, Default)]
pub(crate) struct HandshakeLimit(Mutex<HashMap<IpAddr, usize>>);

/// Permission for one handshake; released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    limit: Arc<HandshakeLimit>,
    source: IpAddr,
}

impl HandshakeLimit {
    /// Returns a permit if this source holds fewer than remain free.
    pub(crate) fn try_acquire(self: &Arc<Self>, from: IpAddr) -> Option<Permit> {
        let source = source(from);
        let mut taken = self.lock();
        let free = HANDSHAKES_MAX - taken.values().sum::<usize>();
        let held = taken.get(&source).copied().unwrap_or_default();
        if held >= free {
            return None;
        }
        taken.insert(source, held + 1);
        Some(Permit {
            limit: self.clone(),
            source,
        })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<IpAddr, usize>> {
        self.0.lock()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut taken = self.limit.lock();
        if let Some(held) = taken.get_mut(&self.source) {
            *held -= 1;
            if *held == 0 {
                taken.remove(&self.source);
            }
        }
    }
}

/// Groups IPv6 addresses by /64, since one host usually controls the whole prefix.
fn source(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_source_takes_at_most_half_of_the_free_permits() {
        let handshakes = Arc::<HandshakeLimit>::default();
        let all_of = |source: &str| -> Vec<Permit> {
            let address = source.parse().unwrap();
            std::iter::from_fn(|| handshakes.try_acquire(address)).collect()
        };
        let first = all_of("10.0.0.1");
        assert_eq!(first.len(), HANDSHAKES_MAX / 2);
        let second = all_of("2001:db8::1");
        assert_eq!(second.len(), HANDSHAKES_MAX / 4);
        assert!(all_of("2001:db8::2").is_empty(), "it is the same network");
        assert!(
            handshakes
                .try_acquire("10.0.0.2".parse().unwrap())
                .is_some()
        );
        drop((first, second));
        assert!(handshakes.lock().is_empty());
    }
}
