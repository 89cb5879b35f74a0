//! Keeps a starting node from serving a stored config that its command is about to replace.

use tokio::sync::watch;

/// Closed at first. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct ConfigGate(watch::Sender<bool>);

impl ConfigGate {
    /// Lets the node apply config from now on.
    pub fn open(&self) {
        self.0.send_replace(true);
    }

    /// Waits until the gate is open.
    pub async fn opened(&self) {
        let mut receiver = self.0.subscribe();
        // It cannot fail while `self` holds the sender.
        let _ = receiver.wait_for(|is_open| *is_open).await;
    }
}

impl PartialEq for ConfigGate {
    fn eq(&self, other: &Self) -> bool {
        self.0.same_channel(&other.0)
    }
}

impl Eq for ConfigGate {}
