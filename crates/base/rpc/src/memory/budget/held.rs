//! Accounting for memory that a service holds for a client, such as its watchers.
//!
//! Unlike a backlog, this is no sign that the client has stalled. When the port's total is too
//! high, the budget evicts the client that has the most.

use super::{CONNECTION, ConnectionBudget};

/// Counts bytes towards a connection until it is dropped.
#[derive(Debug)]
pub struct HeldMemory {
    bytes: usize,
    /// `None` for an in-process call.
    connection: Option<ConnectionBudget>,
}

impl HeldMemory {
    /// Charges the connection whose call is being polled. The charges of one call never evict it, so
    /// that a store of any size can be read.
    pub fn charge(bytes: usize) -> Self {
        let connection = CONNECTION.try_with(ConnectionBudget::clone).ok();
        let most = connection
            .as_ref()
            .map_or(0, |it| it.0.port.limits.held / 4);
        let bytes = bytes.min(most);
        let connection = connection.inspect(|it| it.add_held(bytes));
        Self { bytes, connection }
    }
}

impl Drop for HeldMemory {
    fn drop(&mut self) {
        if let Some(connection) = &self.connection {
            connection.remove_held(self.bytes);
        }
    }
}
