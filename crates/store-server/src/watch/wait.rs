//! Waiting for a change without a stream.
//!
//! Owns the short registration of one who waits. Never says what changed: whoever waits looks at
//! the newest image.

use std::sync::Arc;

use store_api::errors;
use tonic::Status;

use super::batch::WatchFilter;
use super::hub::WatchHub;
use super::mailbox::{Mailbox, Serial};
use super::registry::Subscriber;

/// Takes the registration back when the waiting ends, however it does.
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
    /// Waits until something that is wanted may have happened after `revision`.
    ///
    /// # Errors
    /// This node or its store stops.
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
            // There is something newer to look at.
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
