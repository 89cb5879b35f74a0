//! The state machine, which applies commands to an image.
//!
//! A proposal is checked in this order: permissions, an unfinished import, config guard,
//! validation, current state. A rejected command changes nothing, and no command blocks or fails
//! halfway.

mod authorize;
pub(crate) mod cluster_version;
pub(crate) mod leases;

use std::sync::LazyLock;

use model::CONFIG_PREFIX;

use crate::auth::Caller;
use crate::command::history::HistoryOp;
use crate::command::response::{Outcome, Response, TxnResult};
use crate::command::{
    Command, Compare, CompareResult, CompareTarget, Op, Proposal, PutOp, TxnOp, touches_config,
};
use crate::config_history;
use crate::error::CommandError;
use crate::image::edit::Edit;
use crate::image::{Image, ImageMeta};
use crate::key_value::KeyValue;
use crate::stored::SharedKeyValue;

/// A transaction's ranges may return the whole store once, and this much more.
const TXN_EXTRA_BYTES: u64 = 64 << 20;

/// The state machine. It applies the log's proposals in order.
#[derive(Debug, Clone, Default)]
pub struct Machine {
    image: Image,
    time_ms: u64,
}

impl Machine {
    /// A machine with an empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// A machine that continues from `image`.
    pub fn from_image(image: Image) -> Self {
        Self { image, time_ms: 0 }
    }

    /// Sets the time of the next proposals, in milliseconds since 1970. It must come from the log.
    pub fn set_time(&mut self, time_ms: u64) {
        self.time_ms = time_ms;
    }

    /// The current state, in constant time.
    pub fn image(&self) -> Image {
        self.image.clone()
    }

    /// The current revisions and cluster version.
    pub fn meta(&self) -> ImageMeta {
        self.image.meta()
    }

    /// Subtracts the keys that `command` would scan from `budget`, or returns `None` if it would
    /// scan more. See [`SCAN_BUDGET`](crate::SCAN_BUDGET).
    pub fn budget_after(&self, budget: usize, command: &Command) -> Option<usize> {
        self.image.charge_command(budget, command)
    }

    /// Applies one proposal. Deterministic: the same proposals in the same order give the same
    /// outcomes and equal images.
    pub fn apply(&mut self, proposal: &Proposal) -> Outcome {
        let guarded = self.check_caller(proposal);
        let guarded = guarded.and_then(|()| self.check_guard(proposal));
        let guarded = guarded.and_then(|()| self.image.apply_keys_op(proposal));
        let before = self.image.meta();
        let result = guarded.and_then(|()| self.image.execute(proposal));
        self.image.follow_policies(before, proposal, self.time_ms);
        Outcome {
            revision: self.image.revision(),
            config_revision: self.image.config_revision(),
            result,
        }
    }

    /// The caller was authorized when it made the request, but its permissions may have changed
    /// since.
    fn check_caller(&self, proposal: &Proposal) -> Result<(), CommandError> {
        let Proposal {
            command, caller, ..
        } = proposal;
        self.image.check_command(caller, command)?;
        self.image.check_writable(caller, command)
    }

    fn check_guard(&self, proposal: &Proposal) -> Result<(), CommandError> {
        let now = self.image.config_revision();
        let matches = match proposal.config_guard {
            Some(guard) => guard == now,
            None => !touches_config(&proposal.command),
        };
        let versions = proposal.history.iter().flat_map(|it| it.versions());
        let mut expectations = versions.flat_map(|version| &version.records.compares);
        if matches && expectations.all(|compare| self.image.evaluate(compare, false)) {
            Ok(())
        } else {
            Err(CommandError::ConfigGuardMismatch { now })
        }
    }
}

impl Image {
    /// Evaluates a transaction against this image and discards any writes. Intended for read-only
    /// transactions ([`TxnOp::is_read_only`]).
    ///
    /// # Errors
    /// The same as when it is applied, except for the config guard.
    pub fn read_txn(&self, txn: &TxnOp) -> Result<TxnResult, CommandError> {
        self.check_readable_txn(txn)?;
        // Only a logged proposal can lack the operation that makes its compares skip the history.
        self.clone().execute_txn(txn, Some(&HistoryOp::default()))
    }

    fn execute(&mut self, proposal: &Proposal) -> Result<Response, CommandError> {
        let history = proposal.history.as_deref();
        match &proposal.command {
            Command::Put(op) => {
                op.validate()?;
                self.check_lease(op)?;
                self.check_exists(op)?;
                let mut edit = Edit::with_history(self, history);
                let result = edit.put(op);
                edit.record(true);
                edit.commit();
                Ok(Response::Put(result))
            }
            Command::Delete(op) => {
                op.validate()?;
                let mut edit = Edit::with_history(self, history);
                let result = edit.delete(op);
                edit.record(true);
                edit.commit();
                Ok(Response::Delete(result))
            }
            Command::Txn(op) => {
                let result = self.execute_txn(op, history)?;
                if result.succeeded && proposal.caller == Caller::Internal {
                    self.apply_skip(op);
                }
                Ok(Response::Txn(result))
            }
            Command::Compact { revision } => {
                self.compact_newest(*revision)?;
                Ok(Response::Compact)
            }
            Command::SetClusterVersion(op) => {
                self.set_version(*op)?;
                Ok(Response::SetClusterVersion)
            }
            Command::Grant(op) => self.grant(op).map(Response::Grant),
            Command::Revoke { lease } => self.revoke(*lease).map(|()| Response::Revoke),
            Command::KeepAlive(op) => Ok(Response::KeepAlive(self.keep_alive(op))),
            Command::Tick(op) => Ok(Response::Tick(self.tick(*op))),
            Command::Auth(op) => {
                self.auth.change(op, self.rules())?;
                Ok(Response::Auth)
            }
            Command::Import(op) => {
                self.apply_import(op)?;
                Ok(Response::Import)
            }
        }
    }

    fn execute_txn(
        &mut self,
        txn: &TxnOp,
        history: Option<&HistoryOp>,
    ) -> Result<TxnResult, CommandError> {
        // The operation limit is a per-node setting, so it must not affect apply, which has to be
        // identical on all members.
        txn.validate(usize::MAX)?;
        let mut path = Vec::new();
        self.plan(txn, history.is_some(), &mut path)?;
        let is_limited =
            count_ranges(txn) > 1 && (self.rules().limits_txn_reads || txn.is_read_only());
        let (before, mut budget) = match is_limited {
            true => (Some(self.clone()), self.resident_bytes() + TXN_EXTRA_BYTES),
            false => (None, u64::MAX),
        };
        let mut edit = Edit::with_history(self, history);
        let Some(result) = edit.txn(txn, &mut path.iter(), &mut budget) else {
            *self = before.expect("only a limited transaction stops");
            return Err(CommandError::TooMuchRead);
        };
        edit.record(result.succeeded);
        edit.commit();
        Ok(result)
    }

    /// Selects the branches of `txn` and its nested transactions, and checks the selected
    /// operations, all against the state before the transaction. Pushes one entry per transaction
    /// to `path`, in execution order.
    fn plan(
        &self,
        txn: &TxnOp,
        skips_history: bool,
        path: &mut Vec<bool>,
    ) -> Result<(), CommandError> {
        let holds = |compare| self.evaluate(compare, skips_history);
        let succeeded = txn.compares.iter().all(holds);
        path.push(succeeded);
        for op in if succeeded {
            &txn.success
        } else {
            &txn.failure
        } {
            match op {
                Op::Range(range) if range.revision != 0 => self.check_revision(range.revision)?,
                Op::Range(_) | Op::Delete(_) => {}
                Op::Put(put) => {
                    self.check_exists(put)?;
                    self.check_lease(put)?;
                }
                Op::Txn(inner) => self.plan(inner, skips_history, path)?,
            }
        }
        Ok(())
    }

    fn check_exists(&self, op: &PutOp) -> Result<(), CommandError> {
        if (op.ignore_value || op.ignore_lease) && self.get(&op.key).is_none() {
            return Err(CommandError::KeyNotFound);
        }
        Ok(())
    }

    fn check_lease(&self, op: &PutOp) -> Result<(), CommandError> {
        if op.lease == 0 {
            return Ok(());
        }
        // Lease expiry bypasses the config guard, so config keys must not have a lease.
        if op.key.starts_with(CONFIG_PREFIX.as_bytes()) {
            return Err(CommandError::ConfigLease);
        }
        if self.lease(op.lease).is_none() {
            return Err(CommandError::LeaseNotFound);
        }
        Ok(())
    }

    fn evaluate(&self, compare: &Compare, skips_history: bool) -> bool {
        let hides = skips_history && config_history::hides_keys(&compare.range);
        let kvs = self.live(&compare.range);
        let mut kvs = kvs
            .filter(|kv| !hides || !config_history::is_protected(kv.key()))
            .peekable();
        if kvs.peek().is_none() {
            // A missing value is not an empty value, so every value compare is false.
            let value = matches!(compare.target, CompareTarget::Value(_));
            return !value && compare.matches(&ABSENT);
        }
        kvs.all(|kv| compare.matches(kv))
    }
}

/// What a compare sees of a missing key.
static ABSENT: LazyLock<SharedKeyValue> = LazyLock::new(|| KeyValue::default().into());

fn count_ranges(txn: &TxnOp) -> usize {
    let count = |op: &Op| match op {
        Op::Range(_) => 1,
        Op::Put(_) | Op::Delete(_) => 0,
        Op::Txn(inner) => count_ranges(inner),
    };
    txn.ops().map(count).sum()
}

impl Compare {
    fn matches(&self, kv: &SharedKeyValue) -> bool {
        let order = match &self.target {
            CompareTarget::Version(version) => kv.version.cmp(version),
            CompareTarget::Create(revision) => kv.create_revision.cmp(revision),
            CompareTarget::Mod(revision) => kv.mod_revision.cmp(revision),
            CompareTarget::Value(value) => kv.value().cmp(value),
            CompareTarget::Lease(lease) => kv.lease.cmp(lease),
        };
        match self.result {
            CompareResult::Equal => order.is_eq(),
            CompareResult::NotEqual => order.is_ne(),
            CompareResult::Greater => order.is_gt(),
            CompareResult::Less => order.is_lt(),
        }
    }
}
