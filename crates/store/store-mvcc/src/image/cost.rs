//! Estimates which reads and commands are too expensive to run on a shared async thread.
//!
//! The estimate counts the keys that would be scanned, and stops when the budget is exceeded.

use crate::command::{Command, Op, RangeOp, TxnOp};
use crate::image::import::Import;
use crate::image::tree::LATEST;
use crate::image::{Image, query};
use crate::key_range::{KeyRange, RangeEnd};
use crate::lease::Lease;

/// Scanning more keys than this takes a millisecond or longer.
pub const SCAN_BUDGET: usize = 2_000;

/// The number of keys that may still be scanned, or `None` if the budget is exceeded.
type Budget = Option<usize>;

fn charge<T>(budget: usize, kvs: impl Iterator<Item = T>) -> Budget {
    budget.checked_sub(kvs.take(budget + 1).count())
}

impl Image {
    /// Whether [`Image::range`] would scan more than [`SCAN_BUDGET`] keys.
    pub fn is_expensive(&self, op: &RangeOp) -> bool {
        self.charge_range(SCAN_BUDGET, op).is_none()
    }

    /// Like [`Image::is_expensive`], for [`Image::read_txn`].
    pub fn is_expensive_txn(&self, txn: &TxnOp) -> bool {
        self.charge_txn(SCAN_BUDGET, txn).is_none()
    }

    /// Like [`Image::is_expensive`], for iterating over all of [`Image::changes_since`].
    pub fn is_expensive_since(&self, from_revision: i64) -> bool {
        let changes = self.changes_since(from_revision).into_iter().flatten();
        charge(SCAN_BUDGET, changes.flat_map(|changes| &changes.events)).is_none()
    }

    pub(crate) fn charge_command(&self, budget: usize, command: &Command) -> Budget {
        match command {
            Command::Delete(delete) => self.charge_keys(budget, &delete.range),
            Command::Txn(txn) => self.charge_txn(budget, txn),
            Command::Compact { revision } => {
                let compacted = self.import().map_or(self, Import::copy);
                let changes = compacted.history.iter();
                let removed = changes.take_while(|changes| changes.revision <= *revision);
                charge(budget, removed.flat_map(|changes| &changes.events))
            }
            Command::Revoke { lease } => charge(budget, self.lease_keys(*lease)),
            Command::KeepAlive(op) => charge(budget, op.ids.iter()),
            Command::Tick(op) => {
                let clock_ms = self.meta.lease_clock_ms.saturating_add(op.advance_ms);
                let leases = self.leases();
                let due = leases.take_while(|lease| lease.expires_at_ms <= clock_ms);
                let keys = |lease: &Lease| self.lease_keys(lease.id).map(Some);
                charge(budget, due.flat_map(|lease| keys(lease).chain([None])))
            }
            // A step is a large batch, or merges or frees the whole copy.
            Command::Import(_) => None,
            Command::Put(_)
            | Command::SetClusterVersion(_)
            | Command::Grant(_)
            | Command::Auth(_) => budget.checked_sub(1),
        }
    }

    fn charge_keys(&self, budget: usize, range: &KeyRange) -> Budget {
        match range.end() {
            // The most common range, and not worth a lookup.
            RangeEnd::Only => budget.checked_sub(1),
            _ => budget.checked_sub(self.live.count_at(range, LATEST)),
        }
    }

    fn charge_range(&self, budget: usize, op: &RangeOp) -> Budget {
        let is_past = op.revision > 0 && op.revision != self.meta.revision;
        match op.range.end() {
            RangeEnd::Only => budget.checked_sub(1),
            // A historical range is reconstructed from the history.
            _ if is_past => None,
            _ => budget.checked_sub(query::scanned_keys(self, op)),
        }
    }

    /// Counts both branches, regardless of which one would run.
    fn charge_txn(&self, budget: usize, txn: &TxnOp) -> Budget {
        let mut compares = txn.compares.iter();
        let left = compares.try_fold(budget, |left, compare| {
            self.charge_keys(left, &compare.range)
        })?;
        txn.ops().try_fold(left, |left, op| match op {
            Op::Range(range) => self.charge_range(left, range),
            Op::Put(_) => left.checked_sub(1),
            Op::Delete(delete) => self.charge_keys(left, &delete.range),
            Op::Txn(inner) => self.charge_txn(left, inner),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Compare, CompareResult, CompareTarget, DeleteOp, GrantOp, KeepAliveOp, Machine, Proposal,
        PutOp, TickOp,
    };

    fn apply(machine: &mut Machine, command: Command) {
        let outcome = machine.apply(&Proposal::internal(command));
        outcome.result.expect("the command is valid");
    }

    /// Lease 1 has one key more than the budget, and lease 2 has one key.
    fn machine() -> Machine {
        let mut machine = Machine::new();
        for id in [1, 2] {
            let (ttl, age_ms) = (1, 0);
            apply(&mut machine, Command::Grant(GrantOp { id, ttl, age_ms }));
        }
        for n in 0..=SCAN_BUDGET {
            let put = PutOp {
                lease: 1,
                ..PutOp::new(format!("many/{n}"), "")
            };
            apply(&mut machine, Command::Put(put));
        }
        let put = PutOp {
            lease: 2,
            ..PutOp::new("one", "")
        };
        apply(&mut machine, Command::Put(put));
        machine
    }

    #[test]
    fn a_command_is_charged_for_the_keys_it_scans() {
        let machine = machine();
        let many = || KeyRange::prefix("many/");
        let few = || KeyRange::prefix("many/1");
        let remaining = |budget, command| machine.budget_after(budget, &command);
        let is_expensive = |command| remaining(SCAN_BUDGET, command).is_none();
        assert!(is_expensive(Command::Delete(DeleteOp::new(many()))));
        assert!(!is_expensive(Command::Delete(DeleteOp::new(few()))));
        assert!(is_expensive(Command::Revoke { lease: 1 }));
        assert!(!is_expensive(Command::Revoke { lease: 2 }));
        let newest = machine.image().revision();
        assert!(is_expensive(Command::Compact { revision: newest }));
        assert!(machine.image().is_expensive_since(2) && !machine.image().is_expensive_since(9));
        assert!(!is_expensive(Command::Compact { revision: 9 }));
        let tick = |advance_ms| TickOp {
            advance_ms,
            ..TickOp::default()
        };
        assert!(is_expensive(Command::Tick(tick(1_000))));
        assert!(!is_expensive(Command::Tick(tick(999))));
        let keep = |leases: usize| KeepAliveOp {
            ids: vec![1; leases],
            age_ms: 0,
        };
        assert!(is_expensive(Command::KeepAlive(keep(SCAN_BUDGET + 1))));
        assert!(!is_expensive(Command::KeepAlive(keep(SCAN_BUDGET))));
        let put = || Command::Put(PutOp::new("many/", ""));
        assert_eq!((remaining(1, put()), remaining(0, put())), (Some(0), None));
    }

    #[test]
    fn a_transaction_is_charged_for_all_compares_and_branches() {
        let image = machine().image();
        let compare = |range| Compare {
            range,
            result: CompareResult::Greater,
            target: CompareTarget::Version(0),
        };
        let compares = |compares| TxnOp {
            compares,
            ..TxnOp::default()
        };
        assert!(image.is_expensive_txn(&compares(vec![compare(KeyRange::prefix("many/"))])));
        // 1,111 keys each.
        let few = || compare(KeyRange::prefix("many/1"));
        assert!(!image.is_expensive_txn(&compares(vec![few()])));
        assert!(image.is_expensive_txn(&compares(vec![few(), few()])));
        let delete = Op::Delete(DeleteOp::new(KeyRange::prefix("many/1")));
        let both = TxnOp {
            failure: vec![delete],
            ..compares(vec![few()])
        };
        assert!(image.is_expensive_txn(&both));
    }
}
