//! The updates that an agent sends to one server.

use std::sync::Arc;
use std::time::Duration;

use control_api::agent as pb;
use mesh_gossip::{CellId, Gossip, SelfReport};
use mesh_health::{Report, Reports};
use proxy_filters::shares::ShareExchange;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::cells::links::Links;
use crate::cells::wire;

/// How long a new state waits, so that the servers first deliver a config change to all agents.
const STATE_DELAY: Duration = Duration::from_millis(100);
/// Cells are numbered from 1, so this spreads the acknowledgements of a large mesh.
const STATE_DELAY_PER_CELL: Duration = Duration::from_millis(2);
const CELLS_SPREAD_MAX: u64 = 1000;

pub(super) struct Uplink {
    server: String,
    own: watch::Receiver<SelfReport>,
    shares: watch::Receiver<String>,
    verdicts: watch::Receiver<Arc<Reports>>,
    links: watch::Receiver<Links>,
    exchange: Arc<ShareExchange>,
    /// The last value that was sent of each field but the reports.
    sent: pb::AgentUpdate,
    sent_reports: Arc<Reports>,
    state_due: Option<Instant>,
}

impl Uplink {
    pub(super) fn new(
        server: &str,
        gossip: &Gossip,
        verdicts: watch::Receiver<Arc<Reports>>,
        links: watch::Receiver<Links>,
        exchange: Arc<ShareExchange>,
    ) -> Self {
        Self {
            server: server.to_owned(),
            own: gossip.self_report(),
            shares: gossip.own_shares(),
            verdicts,
            links,
            exchange,
            sent: pb::AgentUpdate::default(),
            sent_reports: Arc::default(),
            state_due: None,
        }
    }

    /// Waits for the next update. Returns `None` if the node has stopped.
    pub(super) async fn next(&mut self) -> Option<pb::AgentUpdate> {
        loop {
            let update = self.collect();
            if update != pb::AgentUpdate::default() {
                return Some(update);
            }
            let is_relayed = (self.sent.node.iter()).any(|it| CellId(it.cell).is_relayed());
            let state_due = sleep_until(self.state_due.unwrap_or_else(Instant::now));
            tokio::select! {
                Ok(()) = self.own.changed() => {}
                Ok(()) = self.verdicts.changed(), if is_relayed => {}
                Ok(()) = self.shares.changed(), if is_relayed => {}
                changed = self.links.changed() => changed.ok()?,
                () = state_due, if self.state_due.is_some() => {}
            }
        }
    }

    fn collect(&mut self) -> pb::AgentUpdate {
        let (own, mut update) = (
            self.own.borrow_and_update().clone(),
            pb::AgentUpdate::default(),
        );
        let is_source = self.links.borrow_and_update().source() == Some(&self.server);
        let state_due = self.state_due.take();
        if own.identity.is_empty() {
            return update;
        }
        let cell = own.position.cell;
        let node = wire::encode_node(own.identity, own.position, own.has_left);
        update.node = if_new(&mut self.sent.node, Some(node));
        let interest = pb::Interest {
            is_source,
            has_limits: is_source && self.exchange.has_limits(),
        };
        update.interest = if_new(&mut self.sent.interest, Some(interest));
        if !cell.is_relayed() {
            return update;
        }
        if own.state != self.sent.state {
            let spread = STATE_DELAY_PER_CELL * cell.0.min(CELLS_SPREAD_MAX) as u32;
            let due = state_due.unwrap_or_else(|| Instant::now() + STATE_DELAY + spread);
            match update.node.is_some() || due <= Instant::now() {
                true => update.state = if_new(&mut self.sent.state, own.state),
                false => self.state_due = Some(due),
            }
        }
        let shares = self.shares.borrow_and_update().clone();
        update.shares = if_new(&mut self.sent.shares, shares);
        let verdicts = self.verdicts.borrow_and_update().clone();
        let changes = verdicts.changed_since(&self.sent_reports);
        for change in changes.filter(|it| wire::is_hosted(it.cluster)) {
            let text = change.now.map(Report::encode).unwrap_or_default();
            update.reports.insert(change.cluster.to_string(), text);
        }
        self.sent_reports = verdicts;
        update
    }
}

/// Records `value` as sent. Returns it if it is new, and otherwise the value of an unset field.
fn if_new<T: Clone + Default + PartialEq>(sent: &mut T, value: T) -> T {
    if *sent == value {
        return T::default();
    }
    sent.clone_from(&value);
    value
}
