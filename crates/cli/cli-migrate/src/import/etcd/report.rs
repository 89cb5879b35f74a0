//! The results of `skein import etcd`.

use std::io::{self, Write};

use cli_base::output::Report;
use serde::Serialize;

/// A result, or with `--follow` one line of the output.
#[derive(Debug, Serialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub(super) enum Outcome {
    /// The copy has caught up with etcd for the first time.
    Following {
        source_revision: i64,
    },
    /// Another run has taken over from `--follow`.
    TakenOver,
    Finished(Summary),
    Aborted {
        discarded: bool,
    },
}

/// What a finished import has added to the store.
#[derive(Debug, Serialize)]
pub(super) struct Summary {
    pub(super) keys: u64,
    pub(super) leases: u64,
    pub(super) roles: Vec<String>,
    /// etcd does not reveal passwords, so these are all the imported users.
    pub(super) users_without_password: Vec<String>,
    /// The last revision of etcd that was copied.
    pub(super) source_revision: i64,
    /// The store's revision after the cut-over.
    pub(super) revision: i64,
    /// The oldest revision at which a watch can start.
    pub(super) compact_revision: i64,
    /// The name of the mesh's initial policy, if the import has deleted it.
    pub(super) deleted_key_policy: Option<String>,
    pub(super) warnings: Vec<String>,
}

impl Report for Outcome {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        match self {
            Self::Following { source_revision } => writeln!(
                out,
                "caught up with etcd at revision {source_revision}; to cut over, stop etcd's \
                 clients and run this command again without --follow"
            ),
            Self::TakenOver => writeln!(out, "stopped following: another run has taken over"),
            Self::Finished(summary) => summary.text(out),
            Self::Aborted { discarded: true } => {
                writeln!(out, "discarded the copy; the store accepts writes again")
            }
            Self::Aborted { discarded: false } => writeln!(out, "no import is in progress"),
        }
    }
}

impl Report for Summary {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(
            out,
            "imported and verified etcd's revision {}",
            self.source_revision
        )?;
        writeln!(out, "  keys:   {}", self.keys)?;
        writeln!(out, "  leases: {}", self.leases)?;
        writeln!(out, "  roles:  {}", self.roles.len())?;
        writeln!(out, "  users:  {}", self.users_without_password.len())?;
        writeln!(
            out,
            "the store is open at revision {}; watches can resume from revision {}",
            self.revision, self.compact_revision
        )?;
        if let Some(name) = &self.deleted_key_policy {
            writeln!(
                out,
                "deleted KeyPolicy/{name}, so a compaction removes earlier values, as in etcd"
            )?;
        }
        if !self.users_without_password.is_empty() {
            writeln!(
                out,
                "these users need a new password (`skein user passwd`), unless they use client \
                 certificates: {}",
                self.users_without_password.join(", ")
            )?;
        }
        let mut warnings = self.warnings.iter();
        warnings.try_for_each(|warning| writeln!(out, "warning: {warning}"))
    }
}
