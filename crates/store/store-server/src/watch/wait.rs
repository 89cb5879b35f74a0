//! Waits for a matching change without a watch stream, for locks and elections.
//!
//! The waiter is only woken. It reads the newest image to see what changed.

use std::sync::Arc;

use store_api::errors;
use tonic::Status;

use super::batch::WatchFilter;
use super::hub::WatchHub;
use super::mailbox::{Mailbox, Serial};
use super::registry::Subscriber;

/// Unregisters the waiter when dropped.
struct Registered<'a> {
    hub: &'a WatchHub,
    filter: &'a WatchFilter,
    serial: Serial,
}

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        self.hub.unregister(self.filter, self.serial);
    }
}

impl WatchHub {
    /// Waits until a matching change may have happened after `revision`.
    ///
    /// # Errors
    /// The node or its store is stopping.
    pub(crate) async fn wait_after(
        &self,
        filter: &WatchFilter,
        revision: i64,
    ) -> Result<(), Status> {
        let (mut ended, mut epochs) = (self.ended(), self.epochs());
        let (mailbox, serial) = (Arc::new(Mailbox::default()), self.next_serial());
        let subscriber = Subscriber {
            mailbox: mailbox.clone(),
            next: revision + 1,
        };
        if self.register(filter, serial, subscriber).await.is_err() {
            // A newer revision has already been published.
            return Ok(());
        }
        let _registered = Registered {
            hub: self,
            filter,
            serial,
        };
        tokio::select! {
            () = mailbox.arrived() => Ok(()),
            _ = ended.wait_for(|ended| *ended) => Err(errors::stopped()),
            _ = epochs.changed() => Err(errors::stopped()),
        }
    }
}
