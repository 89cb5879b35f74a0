//! Keeps a client away from the addresses that its user may not reach.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::message::Error;

/// A server that has had more addresses than this gets new connections.
const REMEMBERED_MAX: usize = 64;

/// Whether a client may connect to an address. The result may change over time.
pub type Permits = Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>;

/// Applies [`Permits`] to the connections to one server.
pub(crate) struct Guard {
    permits: Permits,
    /// The addresses that a pooled connection may lead to.
    admitted: Mutex<HashSet<SocketAddr>>,
}

impl Guard {
    pub(crate) fn new(permits: Permits) -> Self {
        Self {
            permits,
            admitted: Mutex::default(),
        }
    }

    /// Checks the addresses that the server's name has resolved to.
    pub(crate) fn admit(&self, addresses: &[SocketAddr]) -> Result<(), Error> {
        if let Some(address) = addresses.iter().find(|it| !(self.permits)(**it)) {
            return Err(Error::Failed(format!(
                "{address} is an instance of a Service in another namespace, or is on the node \
                 itself and not granted in `node_upstreams`"
            )));
        }
        self.admitted().extend(addresses);
        Ok(())
    }

    /// Whether the connections that were opened so far may still be used.
    pub(crate) fn holds(&self) -> bool {
        let admitted = self.admitted();
        admitted.len() <= REMEMBERED_MAX && admitted.iter().all(|it| (self.permits)(*it))
    }

    fn admitted(&self) -> MutexGuard<'_, HashSet<SocketAddr>> {
        self.admitted.lock()
    }
}
