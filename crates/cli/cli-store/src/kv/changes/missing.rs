//! The keys that a restore cannot bring back, because the history lacks them.

use std::io::{self, Write};

use cli_base::output::{TextWriter, escape};
use serde::Serialize;
use store_api::keyspb::PartialRestore;

use super::difference::Key;

/// How many keys an error names.
const NAMED_KEYS_MAX: usize = 20;

#[derive(Default, Serialize)]
pub(super) struct Missing {
    /// The first of them.
    #[serde(rename = "missing")]
    keys: Vec<Key>,
    #[serde(rename = "missing_count")]
    count: u64,
    /// Keys that were deleted up to this revision may be missing too.
    forgotten_revision: Option<i64>,
}

impl Missing {
    pub(super) fn of(response: &PartialRestore) -> Self {
        Self {
            keys: response.missing.iter().cloned().map(Key).collect(),
            count: response.missing_count,
            forgotten_revision: Some(response.forgotten_revision).filter(|it| *it > 0),
        }
    }

    /// `None` if nothing is missing.
    pub(super) fn describe(&self) -> Option<String> {
        let named = self.keys.iter().take(NAMED_KEYS_MAX);
        let mut parts = Vec::from_iter(named.map(|key| format!("`{}`", escape::line(&key.0))));
        if self.count > parts.len() as u64 {
            parts.push(format!("{} more keys", self.count - parts.len() as u64));
        }
        if let Some(revision) = self.forgotten_revision {
            parts.push(format!(
                "any key that was deleted up to revision {revision}"
            ));
        }
        let list = match parts.split_last()? {
            (only, []) => only.clone(),
            (last, others) => format!("{} and {last}", others.join(", ")),
        };
        Some(format!("at that point, the history lacks {list}"))
    }

    pub(super) fn write(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        for key in &self.keys {
            writeln!(out, "skip {} (the history lacks it)", escape::line(&key.0))?;
        }
        if let more @ 1.. = self.count.saturating_sub(self.keys.len() as u64) {
            writeln!(out, "skip {more} more keys (the history lacks them)")?;
        }
        match self.forgotten_revision {
            Some(revision) => writeln!(
                out,
                "skip any other key that was deleted up to revision {revision}"
            ),
            None => Ok(()),
        }
    }
}
