//! Which reads and commands take so long that others should not wait behind them.
//!
//! Owns the estimate: it counts the rows that would be looked at, and stops where they are too many. Never does the
//! work, and never knows who waits.

use crate::{Command, Image, KeyRange, Lease, Op, RangeEnd, RangeOp, TxnOp};

/// Looking at more rows than this takes a millisecond and more.
pub const LONG_ROWS: usize = 2_000;

/// How many more rows may be looked at after something; `None`: it had too many.
type Left = Option<usize>;

fn look<T>(left: usize, rows: impl Iterator<Item = T>) -> Left {
    left.checked_sub(rows.take(left + 1).count())
}

impl Image {
    /// Whether [`Image::range`] would look at so many rows that others should not wait for it. Looks
    /// at a part of them only.
    pub fn is_long(&self, op: &RangeOp) -> bool {
        self.after_range(LONG_ROWS, op).is_none()
    }

    /// The same of [`Image::read_txn`].
    pub fn is_long_txn(&self, txn: &TxnOp) -> bool {
        self.after_txn(LONG_ROWS, txn).is_none()
    }

    /// The same of going through all of [`Image::changes_since`].
    pub fn is_long_since(&self, from_revision: i64) -> bool {
        let changes = self.changes_since(from_revision).into_iter().flatten();
        look(LONG_ROWS, changes.flat_map(|changes| &changes.rows)).is_none()
    }

    pub(crate) fn after_command(&self, left: usize, command: &Command) -> Left {
        match command {
            Command::Delete(delete) => self.after_rows(left, &delete.range),
            Command::Txn(txn) => self.after_txn(left, txn),
            Command::Compact { revision } => {
                let changes = self.history.iter();
                let gone = changes.take_while(|changes| changes.revision <= *revision);
                look(left, gone.flat_map(|changes| &changes.rows))
            }
            Command::Revoke { lease } => look(left, self.lease_keys(*lease)),
            Command::KeepAlive(op) => look(left, op.ids.iter()),
            Command::Tick(op) => {
                let clock_ms = self.meta.lease_clock_ms.saturating_add(op.advance_ms);
                let leases = self.leases();
                let due = leases.take_while(|lease| lease.expires_at_ms <= clock_ms);
                let keys = |lease: &Lease| self.lease_keys(lease.id).map(Some);
                look(left, due.flat_map(|lease| keys(lease).chain([None])))
            }
            Command::Put(_)
            | Command::SetClusterVersion(_)
            | Command::Grant(_)
            | Command::Auth(_) => left.checked_sub(1),
        }
    }

    fn after_rows(&self, left: usize, range: &KeyRange) -> Left {
        match range.end() {
            // The most frequent range: it is not worth a look-up.
            RangeEnd::Only => left.checked_sub(1),
            _ => look(left, self.live(range)),
        }
    }

    fn after_range(&self, left: usize, op: &RangeOp) -> Left {
        let is_past = op.revision > 0 && op.revision != self.meta.revision;
        match op.range.end() {
            // The past is put together from the history.
            RangeEnd::Before(_) | RangeEnd::Unbounded if is_past => None,
            _ => self.after_rows(left, &op.range),
        }
    }

    /// Both branches count, whichever would be taken.
    fn after_txn(&self, left: usize, txn: &TxnOp) -> Left {
        let mut compares = txn.compares.iter();
        let left = compares.try_fold(left, |left, one| self.after_rows(left, &one.range))?;
        txn.ops().try_fold(left, |left, op| match op {
            Op::Range(range) => self.after_range(left, range),
            Op::Put(_) => left.checked_sub(1),
            Op::Delete(delete) => self.after_rows(left, &delete.range),
            Op::Txn(inner) => self.after_txn(left, inner),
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
        let outcome = machine.apply(&Proposal::own(command));
        outcome.result.expect("nothing here is refused");
    }

    /// Lease 1 has one key too many, lease 2 has one.
    fn machine() -> Machine {
        let mut machine = Machine::new();
        for id in [1, 2] {
            let (ttl, age_ms) = (1, 0);
            apply(&mut machine, Command::Grant(GrantOp { id, ttl, age_ms }));
        }
        for row in 0..=LONG_ROWS {
            let put = PutOp {
                lease: 1,
                ..PutOp::new(format!("many/{row}"), "")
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
    fn a_command_is_long_by_the_rows_that_it_looks_at() {
        let machine = machine();
        let many = || KeyRange::prefix("many/");
        let few = || KeyRange::prefix("many/1");
        let left = |rows, command| machine.left_after(rows, &command);
        let is_long = |command| left(LONG_ROWS, command).is_none();
        assert!(is_long(Command::Delete(DeleteOp::new(many()))));
        assert!(!is_long(Command::Delete(DeleteOp::new(few()))));
        assert!(is_long(Command::Revoke { lease: 1 }));
        assert!(!is_long(Command::Revoke { lease: 2 }));
        let newest = machine.image().revision();
        assert!(is_long(Command::Compact { revision: newest }));
        assert!(machine.image().is_long_since(2) && !machine.image().is_long_since(9));
        assert!(!is_long(Command::Compact { revision: 9 }));
        let tick = |advance_ms| TickOp {
            advance_ms,
            ..TickOp::default()
        };
        assert!(is_long(Command::Tick(tick(1_000))));
        assert!(!is_long(Command::Tick(tick(999))));
        let keep = |leases: usize| KeepAliveOp {
            ids: vec![1; leases],
            age_ms: 0,
        };
        assert!(is_long(Command::KeepAlive(keep(LONG_ROWS + 1))));
        assert!(!is_long(Command::KeepAlive(keep(LONG_ROWS))));
        let put = || Command::Put(PutOp::new("many/", ""));
        assert_eq!((left(1, put()), left(0, put())), (Some(0), None));
    }

    #[test]
    fn a_transaction_is_long_by_all_that_it_looks_at() {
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
        assert!(image.is_long_txn(&compares(vec![compare(KeyRange::prefix("many/"))])));
        // 1,111 keys each.
        let few = || compare(KeyRange::prefix("many/1"));
        assert!(!image.is_long_txn(&compares(vec![few()])));
        assert!(image.is_long_txn(&compares(vec![few(), few()])));
        let delete = Op::Delete(DeleteOp::new(KeyRange::prefix("many/1")));
        let both = TxnOp {
            failure: vec![delete],
            ..compares(vec![few()])
        };
        assert!(image.is_long_txn(&both));
    }
}
