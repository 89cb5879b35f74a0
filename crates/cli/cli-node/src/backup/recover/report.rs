//! The report of `skein recover`: the node's state, what may be lost, and the outcome.

use std::io::{self, Write};
use std::path::Path;

use cli_base::output::Report;
use model::{MeshId, NodeId};
use serde::Serialize;
use store_raft::SurvivingState;

use super::survey::{Reachability, VoterLine};
use crate::backup::root_password;

/// Maximum number of uncertain entries to list individually.
const LISTED_MAX: usize = 20;

/// The result of `recover`.
#[derive(Debug, Serialize)]
pub(super) struct RecoverReport {
    pub(super) data_dir: String,
    pub(super) node_id: NodeId,
    pub(super) mesh_id: MeshId,
    pub(super) revision: i64,
    pub(super) config_revision: u64,
    pub(super) keys: usize,
    pub(super) leases: usize,
    pub(super) last_index: u64,
    pub(super) last_term: u64,
    pub(super) committed_index: u64,
    pub(super) uncertain_entries: usize,
    pub(super) uncertain_writes: usize,
    pub(super) uncertain: Vec<UncertainLine>,
    /// What is wrong with the log. If set, it is used only up to its first missing entry.
    pub(super) log_error: Option<String>,
    /// The entries that a damaged log had after `last_index`, and the writes in the intact ones.
    pub(super) dropped_entries: u64,
    pub(super) dropped_writes: usize,
    pub(super) voters: Vec<VoterLine>,
    pub(super) recovered: Option<Recovered>,
}

#[derive(Debug, Serialize)]
pub(super) struct UncertainLine {
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) writes: usize,
}

/// The outcome of a completed recovery.
#[derive(Debug, Serialize)]
pub(super) struct Recovered {
    mesh_id: MeshId,
    node_id: NodeId,
    /// Where the new mesh continues.
    new_revision: i64,
    backup_dir: String,
    pub(super) root_password_reset: bool,
}

impl Recovered {
    pub(super) fn new(
        mesh_id: MeshId,
        node_id: NodeId,
        new_revision: i64,
        backup_dir: &Path,
    ) -> Self {
        Self {
            mesh_id,
            node_id,
            new_revision,
            backup_dir: backup_dir.display().to_string(),
            root_password_reset: false,
        }
    }
}

impl RecoverReport {
    pub(super) fn new(data_dir: &Path, state: &SurvivingState, voters: Vec<VoterLine>) -> Self {
        let image = state.image();
        let line = |entry: &store_raft::UncommittedEntry| UncertainLine {
            index: entry.index,
            term: entry.term,
            writes: entry.writes,
        };
        Self {
            data_dir: data_dir.display().to_string(),
            node_id: state.node_id,
            mesh_id: state.mesh_id,
            revision: image.revision(),
            config_revision: image.config_revision().0,
            keys: image.visible_len(),
            leases: image.lease_count(),
            last_index: state.last.0,
            last_term: state.last.1,
            committed_index: state.committed,
            uncertain_entries: state.uncommitted.len(),
            uncertain_writes: state.uncommitted.iter().map(|entry| entry.writes).sum(),
            uncertain: state
                .uncommitted
                .iter()
                .take(LISTED_MAX)
                .map(line)
                .collect(),
            log_error: state.log_error.clone(),
            dropped_entries: state.dropped_entries,
            dropped_writes: state.dropped_writes,
            voters,
            recovered: None,
        }
    }

    fn describe_log(&self, out: &mut dyn Write) -> io::Result<()> {
        let log = self.log_error.as_ref().map_or("log", |_| "usable log");
        writeln!(
            out,
            "  the {log} ends at entry {} of term {}; entries up to {} are known to be committed",
            self.last_index, self.last_term, self.committed_index
        )?;
        if let Some(error) = &self.log_error {
            writeln!(
                out,
                "  the log is damaged ({error}): the backend and snapshots are used, and then its \
                 intact entries up to the first missing one"
            )?;
        }
        self.describe_dropped(out)
    }

    fn describe_dropped(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.dropped_entries == 0 {
            return Ok(());
        }
        writeln!(
            out,
            "  the damaged log continues to entry {}: recovery drops {} entries, with at least {} writes",
            self.last_index + self.dropped_entries,
            self.dropped_entries,
            self.dropped_writes
        )
    }
}

impl Report for RecoverReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        if let Some(done) = &self.recovered {
            writeln!(
                out,
                "{} is now node {}, the only member of the new mesh {}, at revision {}",
                self.data_dir, done.node_id, done.mesh_id, done.new_revision
            )?;
            self.describe_dropped(out)?;
            writeln!(
                out,
                "The previous contents were moved to {}",
                done.backup_dir
            )?;
            if done.root_password_reset {
                writeln!(out, "{}", root_password::RESET_NOTICE)?;
            }
            return out.write_all(
                b"Next: start this node as before. Then start the others on empty data \
                  directories, with `skein join` or --join.\n\
                  A node of the old mesh cannot join until its data directory is emptied.\n\
                  If this node has missed a rotation of the CA, agents need `skein join --rejoin`.\n",
            );
        }
        writeln!(
            out,
            "{}: node {} of mesh {}",
            self.data_dir, self.node_id, self.mesh_id
        )?;
        writeln!(
            out,
            "  revision {}, config revision {}, {} keys, {} leases",
            self.revision, self.config_revision, self.keys, self.leases
        )?;
        self.describe_log(out)?;
        for entry in &self.uncertain {
            writeln!(
                out,
                "  entry {} of term {}, {} writes: possibly uncommitted; it will be applied",
                entry.index, entry.term, entry.writes
            )?;
        }
        let unlisted = self.uncertain_entries - self.uncertain.len();
        if unlisted > 0 {
            writeln!(out, "  and {unlisted} more such entries")?;
        }
        for voter in &self.voters {
            let found = match voter.reachability {
                Reachability::This => "this node",
                Reachability::Member => "running",
                Reachability::Unclear => "an unidentified server is at its address",
                Reachability::None => "unreachable",
            };
            writeln!(out, "  voter {} at {}: {found}", voter.name, voter.client)?;
        }
        writeln!(
            out,
            "Writes acknowledged after entry {} will be lost. All other members are removed and \
             the mesh gets a new id, so nodes of the old mesh cannot join with their data.",
            self.last_index
        )
    }
}
