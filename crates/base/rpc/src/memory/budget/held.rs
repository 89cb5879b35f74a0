//! Accounting for memory that a service holds for a client, such as its watchers.
//!
//! Unlike a backlog, this is no sign that the client has stalled. When the port's total is too
//! high, the budget evicts the client that has the most.

use std::pin::pin;

use super::{CONNECTION, ConnectionBudget, SWEEP_INTERVAL};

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

    /// Awaits the server's own `work` on these bytes. The client cannot read them meanwhile, so it
    /// does not count as stalled.
    pub async fn during<T>(self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            if let Ok(done) = tokio::time::timeout(SWEEP_INTERVAL / 2, &mut work).await {
                return done;
            }
            if let Some(connection) = &self.connection {
                connection.record_progress(self.bytes);
            }
        }
    }
}

impl Drop for HeldMemory {
    fn drop(&mut self) {
        if let Some(connection) = &self.connection {
            connection.remove_held(self.bytes);
        }
    }
}
