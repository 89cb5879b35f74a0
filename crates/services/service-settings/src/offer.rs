//! A version of Settings as a holder has it, and what a command has read of it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use service_local::protocol::{SecretSources, SettingBytes};
use sha2::{Digest, Sha256};

/// Variables or files, by name.
pub type Values = Rc<BTreeMap<String, SettingBytes>>;

/// A version that the node has sent.
#[derive(Debug, Clone, Default)]
pub struct Offer {
    pub version: Option<String>,
    pub env: Values,
    pub files: Values,
    /// The digests of its Secret values, if they are known.
    pub secrets: Option<Rc<BTreeSet<SettingBytes>>>,
    pub secret_sources: Rc<SecretSources>,
    /// The node has not sent it: it is an earlier version with the Secret values of a later one.
    pub is_rotated: bool,
    pub rules: Rules,
    pub is_rollback: bool,
    /// Why this machine does not let the command have it.
    pub refusal: Option<String>,
    /// The variables that are not in `env`, because a container cannot get them.
    pub undelivered: Vec<String>,
}

/// How a version is taken and judged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rules {
    pub restarts: bool,
    pub signal: Option<Signal>,
    pub start_timeout: Duration,
    pub min_healthy_time: Duration,
    /// A command that has been healthy with it never falls back.
    pub is_final: bool,
}

/// What sort of command it is.
#[derive(Debug, Clone, Copy, Default)]
pub struct Subject {
    /// The node reports its health. Any other command without a probe is healthy while it runs.
    pub is_instance: bool,
    /// Only its engine can start it.
    pub is_container: bool,
    /// A probe command reports its health.
    pub has_probe: bool,
    /// A check command must accept a version before the running command takes it.
    pub has_check: bool,
}

/// What a command is known to have read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taken {
    /// The last version that it took in full.
    pub(crate) version: Option<String>,
    pub(crate) files_digest: [u8; 32],
}

impl Taken {
    pub fn new(version: Option<String>, files: &Values) -> Self {
        let mut digest = Sha256::new();
        for part in files.iter().flat_map(|(name, it)| [name.as_bytes(), &it.0]) {
            digest.update(part.len().to_le_bytes());
            digest.update(part);
        }
        Self {
            version,
            files_digest: digest.finalize().into(),
        }
    }
}

impl Offer {
    pub(crate) fn version(&self) -> Option<&str> {
        self.version.as_deref()
    }

    /// Whether `earlier` may have a Secret value that this version no longer uses.
    pub(crate) fn retires(&self, earlier: &Self) -> bool {
        match (&earlier.secrets, &self.secrets) {
            (Some(old), Some(new)) => !old.is_subset(new),
            (Some(old), None) => !old.is_empty(),
            (None, new) => earlier.version.is_some() && new.is_some(),
        }
    }

    /// This version with the Secret values of `later`, in the variables and files that both define
    /// alike. `None` if the result is the same as either of them.
    pub(crate) fn rotated_to(&self, later: &Self) -> Option<Self> {
        let (old, new) = (&self.secret_sources, &later.secret_sources);
        let env = rotate(&self.env, &old.env, &later.env, &new.env);
        let files = rotate(&self.files, &old.files, &later.files, &new.files);
        // Once it has worked, nothing returns to the replaced values.
        let rules = |it: &Self| Rules {
            is_final: true,
            ..it.rules
        };
        let equals = |it: &Self| it.env == env && it.files == files && rules(it) == rules(self);
        if equals(self) || equals(later) {
            return None;
        }
        let base = self.version()?.split('+').next()?;
        Some(Self {
            version: Some(format!("{base}+{}", later.version()?)),
            env,
            files,
            // It may have kept some of its own values.
            secrets: None,
            is_rotated: true,
            rules: rules(self),
            ..self.clone()
        })
    }
}

fn rotate(
    old: &Values,
    old_sources: &BTreeMap<String, u64>,
    new: &Values,
    new_sources: &BTreeMap<String, u64>,
) -> Values {
    let mut values = Rc::clone(old);
    for (name, source) in old_sources {
        if new_sources.get(name) == Some(source)
            && let Some(value) = new.get(name)
        {
            Rc::make_mut(&mut values).insert(name.clone(), value.clone());
        }
    }
    values
}

impl Default for Rules {
    /// The rules of a Service that has never had Settings.
    fn default() -> Self {
        Self {
            restarts: true,
            signal: None,
            start_timeout: Duration::from_secs(60),
            min_healthy_time: Duration::from_secs(5),
            is_final: false,
        }
    }
}

/// The variables of a process, and the files in its directory.
#[derive(Debug, Clone)]
pub struct Loaded {
    /// The version that was applied last, perhaps only in part.
    pub(crate) source: Offer,
    pub env: Values,
    pub files: Values,
    pub taken: Taken,
    /// The process started with these values.
    pub(crate) is_from_start: bool,
}

impl Loaded {
    pub(crate) fn of(offer: &Offer) -> Self {
        Self {
            source: offer.clone(),
            env: offer.env.clone(),
            files: offer.files.clone(),
            taken: Taken::new(offer.version.clone(), &offer.files),
            is_from_start: true,
        }
    }

    /// Whether the process has all of `source`.
    pub(crate) fn is_complete(&self) -> bool {
        self.taken.version == self.source.version && self.env == self.source.env
    }
}
