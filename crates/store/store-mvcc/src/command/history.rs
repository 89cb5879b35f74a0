//! What the leader attaches to a config change, so that it is recorded in the same revision.

use bytes::Bytes;
use model::ConfigRevision;

use crate::command::{Op, TxnOp};
use crate::config_history;

/// Records a command in the [config history](crate::config_history). It needs no permission, does
/// not show in the response, and makes the command's deletes and compares skip the history.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HistoryOp {
    /// The version that a put, a delete or the `success` branch makes. `None` if the change has no
    /// effect on the proxy, as with re-encryption.
    pub success: Option<VersionOp>,
    /// The same for the `failure` branch.
    pub failure: Option<VersionOp>,
}

/// Makes a version. The state machine copies the previous values, so their size is not limited by
/// that of a proposal. The config revision advances even if no config key changes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VersionOp {
    /// Stored as it is.
    pub note: Bytes,
    /// Deletes the versions up to and including this one, which may be the new one.
    pub trim_through: ConfigRevision,
    /// Its compares count as part of the config guard. Its `success` branch puts or deletes single
    /// keys below [`RECORD_PREFIX`](crate::config_history::RECORD_PREFIX).
    pub records: TxnOp,
}

impl TxnOp {
    /// Whether a compare covers keys that clients do not see, so that it needs a [`HistoryOp`].
    pub fn compares_hidden_keys(&self) -> bool {
        let mut ranges = self.compares.iter().map(|compare| &compare.range);
        ranges.any(config_history::hides_keys)
            || self
                .ops()
                .any(|op| matches!(op, Op::Txn(nested) if nested.compares_hidden_keys()))
    }
}

impl HistoryOp {
    /// The versions of both branches.
    pub fn versions(&self) -> impl Iterator<Item = &VersionOp> {
        self.success.iter().chain(&self.failure)
    }
}
