//! What the holder of a workload needs from the config: names, and the Service's `egress` list.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use proxy_config::compiled::ResourceName;
use service_local::protocol::NodeMessage;
use tokio::sync::mpsc;

use super::peer::{Lookup, Peer};
use crate::catalog::Catalog;

/// A look-up that assigns an address waits for the disk, which should not delay the others.
const CONCURRENT_LOOKUPS: usize = 32;
/// Keeps `no_proxy` well below the kernel's limit for an environment variable.
const MAX_SHORT_NAMES: usize = 500;

/// Sends a workload's holder what it needs.
pub(super) struct WorkloadFeed<'a> {
    pub(super) service: &'a ResourceName,
    pub(super) catalog: &'a Catalog,
    pub(super) peer: &'a Peer,
}

impl WorkloadFeed<'_> {
    /// Accepts the session. Returns the `egress` list that it has sent.
    pub(super) async fn accept(&self) -> Option<Vec<String>> {
        let egress = self.egress();
        let attached = NodeMessage::Attached {
            egress: egress.clone(),
            short_names: self.short_names(),
        };
        self.peer.send(attached).await;
        egress
    }

    pub(super) async fn serve_lookups(&self, mut lookups: mpsc::Receiver<Lookup>) {
        let mut pending = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(lookup) = lookups.recv(), if pending.len() < CONCURRENT_LOOKUPS => {
                    pending.push(self.resolve(lookup));
                }
                Some(()) = pending.next() => {}
                else => return,
            }
        }
    }

    async fn resolve(&self, Lookup { id, name }: Lookup) {
        let answer = self.catalog.look_up(&self.service.namespace, &name).await;
        if let Ok(answer) = serde_json::to_value(answer) {
            self.peer.send(NodeMessage::Resolved { id, answer }).await;
        }
    }

    pub(super) async fn follow_egress(&self, mut sent: Option<Vec<String>>) {
        let mut active = self.catalog.active.clone();
        active.mark_changed();
        while active.changed().await.is_ok() {
            let egress = self.egress();
            if egress != sent {
                sent.clone_from(&egress);
                self.peer.send(NodeMessage::Egress { egress }).await;
            }
        }
    }

    fn egress(&self) -> Option<Vec<String>> {
        match self.catalog.config().services.get(self.service) {
            Some(service) => Some(
                service
                    .egress
                    .as_ref()?
                    .iter()
                    .map(ToString::to_string)
                    .collect(),
            ),
            // The session is about to be refused, which must not lift its restriction.
            None => Some(Vec::new()),
        }
    }

    fn short_names(&self) -> Vec<String> {
        let config = self.catalog.config();
        let names = || config.services.values().map(|service| &service.name);
        let bare = names().filter(|it| it.namespace == self.service.namespace);
        let qualified = names().map(|it| format!("{}.{}", it.name, it.namespace));
        let all = bare.map(|it| it.name.to_string()).chain(qualified);
        all.take(MAX_SHORT_NAMES).collect()
    }
}
