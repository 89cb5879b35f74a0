//! Why a call or a config was refused, for programs. Each reason travels as a code beside its
//! message, so a message can be reworded without changing what its receiver does.

mod legacy;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::legacy::{
    VOTER_WARNING, is_last_instance_held, is_store_failure, is_unknown_method, is_unresponsive,
    plugin_referrer, refusal_lines, split_document_error, split_not_judged, split_remedy,
    warned_voter_problem,
};

/// Why a server refused a call, where the gRPC code is not specific enough.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// Admission rejected a config change.
    InvalidConfig,
    /// The change can be sent again once the active roll-out has ended.
    RolloutActive,
    /// A `KeyPolicy` refuses a value, or the size of its prefix.
    KeyPolicy,
    /// The write would make a Service's document unreadable.
    BreaksDocument,
    /// The rest of the quota is not for services.
    QuotaReserved,
    /// An import from etcd holds back all writes.
    Importing,
    /// The cluster version is too old for writes.
    ClusterVersion,
    /// The leader needs the write again, with its author. No client sees this.
    AuthorRequired,
    /// The write with this id has not been applied, and never will be.
    WriteCancelled,
    /// The write's id is too old to be remembered.
    IdExpired,
    /// An earlier write had the same id.
    IdRepeated,
}

impl Reason {
    const ALL: [Self; 11] = [
        Self::InvalidConfig,
        Self::RolloutActive,
        Self::KeyPolicy,
        Self::BreaksDocument,
        Self::QuotaReserved,
        Self::Importing,
        Self::ClusterVersion,
        Self::AuthorRequired,
        Self::WriteCancelled,
        Self::IdExpired,
        Self::IdRepeated,
    ];

    /// Its name on the wire and in the audit log.
    pub fn code(self) -> &'static str {
        match self {
            Self::InvalidConfig => "invalid-config",
            Self::RolloutActive => "rollout-active",
            Self::KeyPolicy => "key-policy",
            Self::BreaksDocument => "breaks-document",
            Self::QuotaReserved => "quota-reserved",
            Self::Importing => "importing",
            Self::ClusterVersion => "cluster-version",
            Self::AuthorRequired => "author-required",
            Self::WriteCancelled => "write-cancelled",
            Self::IdExpired => "id-expired",
            Self::IdRepeated => "id-repeated",
        }
    }

    /// The reason that a peer sent. `text` is read only without a code, as 0.6 sends none.
    pub fn decode(code: &str, text: &str) -> Option<Self> {
        if code.is_empty() {
            return legacy::reason(text);
        }
        Self::ALL.into_iter().find(|it| it.code() == code)
    }
}

/// Why a node does not run the mesh's config, or one resource of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConfigReason {
    /// An operator has pinned the node to a version.
    Pinned,
    /// The node failed repeatedly under this version, and does not apply it again.
    Quarantined(u64),
    /// A worker crashed while this version was active.
    WorkerCrashed(u64),
    /// The node cannot serve a `files` root.
    FilesRoot,
    /// Any other error in a resource.
    Other,
}

impl ConfigReason {
    /// Its name on the wire.
    pub fn code(self) -> &'static str {
        match self {
            Self::Pinned => "pinned",
            Self::Quarantined(_) => "quarantined",
            Self::WorkerCrashed(_) => "worker-crashed",
            Self::FilesRoot => "files-root",
            Self::Other => "other",
        }
    }

    /// The version under which the node failed, if it did.
    pub fn failed_version(self) -> Option<u64> {
        match self {
            Self::Quarantined(version) | Self::WorkerCrashed(version) => Some(version),
            Self::Pinned | Self::FilesRoot | Self::Other => None,
        }
    }

    /// The reason that a peer sent. `text` is read only without a code, as 0.6 sends none.
    pub fn decode(code: &str, failed_version: u64, text: &str) -> Self {
        if code.is_empty() {
            return legacy::config_reason(text);
        }
        let known = [
            Self::Pinned,
            Self::Quarantined(failed_version),
            Self::WorkerCrashed(failed_version),
            Self::FilesRoot,
        ];
        let found = known.into_iter().find(|it| it.code() == code);
        found.unwrap_or(Self::Other)
    }
}

/// A problem and its remedy. It is displayed as `cause; remedy`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Explanation {
    /// What is wrong.
    pub cause: String,
    /// What to do about it; empty if there is no advice.
    pub remedy: String,
}

impl Explanation {
    /// Takes both parts.
    pub fn new(cause: impl Into<String>, remedy: impl Into<String>) -> Self {
        let (cause, remedy) = (cause.into(), remedy.into());
        Self { cause, remedy }
    }

    /// For an error that has only a sentence, which by convention ends with its remedy. New errors
    /// keep the parts apart, and `tidy` lists the callers.
    pub fn from_sentence(text: &str) -> Self {
        let (cause, remedy) = text.split_once("; ").unwrap_or((text, ""));
        Self::new(cause, remedy)
    }

    /// The remedy, or else `default`.
    pub fn remedy_or<'a>(&'a self, default: &'a str) -> &'a str {
        if self.remedy.is_empty() {
            default
        } else {
            &self.remedy
        }
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause)?;
        if !self.remedy.is_empty() {
            write!(f, "; {}", self.remedy)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_decides_whatever_the_text_is() {
        for reason in Reason::ALL {
            for text in ["", "skein: KeyPolicy/shop refuses `a`"] {
                assert_eq!(Reason::decode(reason.code(), text), Some(reason));
            }
        }
        for reason in [
            ConfigReason::Pinned,
            ConfigReason::Quarantined(7),
            ConfigReason::WorkerCrashed(7),
            ConfigReason::FilesRoot,
            ConfigReason::Other,
        ] {
            let version = reason.failed_version().unwrap_or_default();
            for text in ["", "3 failures", "version 9 is quarantined"] {
                assert_eq!(ConfigReason::decode(reason.code(), version, text), reason);
            }
        }
    }

    #[test]
    fn a_code_of_a_later_release_is_not_guessed_from_its_text() {
        assert_eq!(Reason::decode("later", "skein: KeyPolicy/shop"), None);
        let later = ConfigReason::decode("later", 7, "version 7 is quarantined");
        assert_eq!(later, ConfigReason::Other);
    }
}
