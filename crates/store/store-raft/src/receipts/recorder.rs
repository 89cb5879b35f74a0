//! Applies each id at most once, and records its receipt.

use std::collections::HashSet;

use planted::Bug;
use store_mvcc::{CommandError, Machine, Outcome, Proposal, ProposalId, Response};

use super::{Head, Receipts, entry};
use crate::legacy;

/// The index is never pruned below this many ids.
const IDS_MIN: usize = 4_096;

/// The state machine's receipts, with an index that is not replicated.
pub(crate) struct Recorder {
    pub(crate) receipts: Receipts,
    /// The positions and nonces of all receipts whose ids have not expired, and of some others.
    ids: HashSet<(u64, u64), foldhash::fast::RandomState>,
    prune_at: usize,
}

impl Recorder {
    pub(crate) fn new(receipts: Receipts) -> Self {
        let pages = receipts.pages();
        let entries = pages.flat_map(|page| entry::split(&page.entries));
        let ids = entries.map(|entry| (entry.position, entry.nonce)).collect();
        Self {
            receipts,
            ids,
            prune_at: IDS_MIN,
        }
    }

    /// Applies a proposal of the log entry at `index`, unless its id has been used.
    pub(crate) fn apply(
        &mut self,
        machine: &mut Machine,
        index: u64,
        proposal: &Proposal,
    ) -> Outcome {
        // After a downgrade, an id that was still in flight is ignored, as the older version does.
        let Some(id) = proposal.id.as_ref().filter(|_| self.receipts.is_enabled()) else {
            return machine.apply(proposal);
        };
        if let Err(error) = self.check(index, id) {
            let meta = machine.meta();
            return Outcome {
                revision: meta.revision,
                config_revision: meta.config_revision,
                result: Err(error),
            };
        }
        let outcome = machine.apply(proposal);
        let uses_id = match &outcome.result {
            Ok(Response::Txn(txn)) if id.note.is_some() => txn.succeeded,
            result => result.is_ok(),
        };
        if uses_id && (id.cancels || !planted::is(Bug::LostReceipt)) {
            self.ids.insert((id.position, id.nonce));
            let budget = self.receipts.response_budget();
            self.receipts.push(index, |page| {
                entry::write(page, &proposal.caller, id, &outcome, budget)
            });
        }
        outcome
    }

    /// Must follow every log entry.
    pub(crate) fn finish_entry(&mut self, machine: &Machine, index: u64) {
        if legacy::keeps_receipts(machine.meta()) {
            // Nothing is known about the writes before an upgrade or a restore.
            self.receipts.head.get_or_insert_with(|| Head {
                horizon: index,
                ..Head::default()
            });
            self.receipts.drop_old_pages();
        } else if self.receipts.is_enabled() {
            *self = Self::new(Receipts::default());
        }
    }

    fn check(&mut self, index: u64, id: &ProposalId) -> Result<(), CommandError> {
        // A position in the future would keep the id valid after its receipt has been dropped.
        if self.receipts.has_expired(id) || id.position >= index {
            return Err(CommandError::ExpiredId);
        }
        if self.ids.len() >= self.prune_at {
            let horizon = self.receipts.head.map_or(0, |head| head.horizon);
            self.ids.retain(|(position, _)| *position >= horizon);
            self.prune_at = IDS_MIN.max(2 * self.ids.len());
            self.ids.shrink_to(self.prune_at);
        }
        if self.ids.contains(&(id.position, id.nonce)) {
            return Err(CommandError::RepeatedId);
        }
        Ok(())
    }
}
