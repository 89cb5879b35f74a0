//! What a config change asks for besides its writes. It travels to admission on the leader.

use std::time::Duration;

use model::ConfigRevision;
use serde::{Deserialize, Serialize};
use store_server::{AdmissionError, ChangeContext};

use crate::history::author::Author;

/// The longest message of a version, in bytes. A longer reason for a revert is truncated.
pub const MESSAGE_BYTES_MAX: usize = 4096;

/// How a change reaches the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Delivery {
    /// In stages if `rollout` or the policy requests that, otherwise at once.
    Default {
        rollout: bool,
        confirm_within: Option<Duration>,
    },
    /// At once. During a roll-out, the change includes undoing the staged version.
    AllNow,
    /// An operator restores an earlier config.
    Rollback,
    /// The same for resources that the active roll-out does not change, which continues.
    PartialRollback,
    /// The leader undoes a version that failed or was not confirmed.
    Revert,
    /// The leader commits the config that the nodes already run after their own migration.
    Migration,
}

impl Default for Delivery {
    fn default() -> Self {
        Self::Default {
            rollout: false,
            confirm_within: None,
        }
    }
}

impl Delivery {
    /// Whether the change restores a config that the nodes have run.
    pub fn is_rollback(self) -> bool {
        !matches!(self, Self::Default { .. } | Self::AllNow)
    }

    /// Whether the change ends an active roll-out.
    pub(crate) fn ends_rollout(self) -> bool {
        matches!(self, Self::AllNow | Self::Rollback | Self::Revert)
    }
}

/// The author and the options of a change. The default is an anonymous client's plain write.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangeRequest {
    pub author: Author,
    pub message: String,
    pub delivery: Delivery,
    /// The version whose config a rollback or a revert restores.
    pub restored: Option<ConfigRevision>,
    /// Why a roll-out is undone.
    pub reason: String,
    /// The change was planned from the whole config, and is refused at any other revision.
    pub base: Option<ConfigRevision>,
    /// The impact that the author has declared intended.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub accepted: Vec<rollout::Accepted>,
    /// A client made the change without `--owner`.
    pub is_manual: bool,
}

impl ChangeRequest {
    pub(crate) fn to_context(&self) -> ChangeContext {
        let request = serde_json::to_vec(self).expect("a request is plain data");
        ChangeContext {
            request: request.into(),
            is_rollback: self.delivery.is_rollback(),
        }
    }

    /// # Errors
    /// The context comes from a node with options that this version does not know.
    pub(crate) fn from_context(context: &ChangeContext) -> Result<Self, AdmissionError> {
        serde_json::from_slice(&context.request).map_err(|error| {
            AdmissionError::new(format!(
                "the leader cannot read the options ({error}); upgrade it"
            ))
        })
    }
}
