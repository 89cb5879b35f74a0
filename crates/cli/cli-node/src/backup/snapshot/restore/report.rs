//! What `skein snapshot restore` restored and lost, and what to do next.

use std::io::{self, Write};

use cli_base::output::Report;
use model::{MeshId, NodeId};
use node_trust::identity::restore::new_ca::Losses;
use serde::Serialize;

use crate::backup::root_password;

/// The result of `snapshot restore`.
#[derive(Debug, Serialize)]
pub(super) struct RestoreReport {
    pub(super) file: String,
    pub(super) data_dir: String,
    pub(super) mesh_id: MeshId,
    pub(super) node_id: NodeId,
    pub(super) restored_mesh_id: Option<MeshId>,
    pub(super) revision: i64,
    /// Where the new mesh continues.
    pub(super) new_revision: i64,
    pub(super) config_revision: u64,
    pub(super) keys: usize,
    pub(super) leases: usize,
    pub(super) secrets_without_key: Vec<String>,
    pub(super) root_password_reset: bool,
    pub(super) builtin_ca: bool,
    /// What becomes of the snapshot's active roll-out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) active_rollout: Option<String>,
    /// Set with `--new-ca`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lost: Option<Losses>,
    /// How to obtain the keys of `secrets_without_key`.
    #[serde(skip)]
    pub(super) key_advice: String,
    /// `None` if the snapshot lists no agent.
    #[serde(skip)]
    pub(super) agents: Option<Agents>,
}

/// What becomes of the snapshot's agents, if the CA stays.
#[derive(Debug, Clone, Copy)]
pub(super) enum Agents {
    Left,
    TakenOver,
}

impl Report for RestoreReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(
            out,
            "restored {} keys and {} leases at revision {}, config revision {}",
            self.keys, self.leases, self.revision, self.config_revision
        )?;
        writeln!(
            out,
            "{} is now node {}, the only member of the new mesh {}, at revision {}",
            self.data_dir, self.node_id, self.mesh_id, self.new_revision
        )?;
        if self.root_password_reset {
            writeln!(out, "{}", root_password::RESET_NOTICE)?;
        }
        if let Some(notice) = &self.active_rollout {
            writeln!(out, "The snapshot was saved during a roll-out: {notice}.")?;
        }
        self.write_losses(out)?;
        writeln!(
            out,
            "A snapshot does not include the servers' flags. Scheduled snapshots continue only \
             on servers that have --snapshot-dir."
        )?;
        self.write_next_steps(out)
    }
}

impl RestoreReport {
    fn write_losses(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut list = |heading: &str, items: &[String]| {
            if !items.is_empty() {
                writeln!(out, "{heading}:")?;
            }
            items.iter().try_for_each(|item| writeln!(out, "  {item}"))
        };
        let secrets = &self.secrets_without_key;
        list(
            "Secrets whose private keys cannot be decrypted; apply them again",
            secrets,
        )?;
        match &self.lost {
            Some(lost) => {
                list("Lost identities, which need new tokens", &lost.identities)?;
                list("Lost tokens", &lost.tokens)?;
                list(
                    "Lost certificates and accounts, which the mesh replaces",
                    &lost.records,
                )?;
                writeln!(
                    out,
                    "The mesh has no recovery key; once it runs, use `skein snapshot key create FILE`."
                )
            }
            None if secrets.is_empty() => Ok(()),
            None => writeln!(
                out,
                "Or remove {} and restore again: {}.",
                self.data_dir, self.key_advice
            ),
        }
    }

    fn write_next_steps(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.builtin_ca {
            writeln!(
                out,
                "Next: start the node with `skein node --data-dir {}`, and add servers with new \
                 tokens.",
                self.data_dir
            )?;
            let agents = match self.agents {
                _ if self.lost.is_some() => {
                    "The CA is new: run `skein join --rejoin TOKEN` on each agent, and give \
                     applications the output of `skein ca export`."
                }
                Some(Agents::Left) => "This copy has no agents; they stay with the original mesh.",
                Some(Agents::TakenOver) => {
                    "The snapshot's agents follow this mesh if none of their own servers responds."
                }
                None => return Ok(()),
            };
            return writeln!(out, "{agents}");
        }
        writeln!(
            out,
            "Next: start the node with `skein node --data-dir {} …` and wait until it appears in \
             `skein status`.",
            self.data_dir
        )?;
        out.write_all(
            b"Then start the others with --join and empty data directories; they replicate from \
              this node.\n\
              Restore on one machine only: each restore creates a separate mesh.\n",
        )
    }
}
