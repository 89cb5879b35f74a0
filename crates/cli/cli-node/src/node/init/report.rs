//! What `skein init` prints: the mesh, its address, its recovery key, and the commands to run next.

use std::io::{self, Write};

use cli_base::client::identity::DEFAULT_DATA_DIR;
use cli_base::error::CommandError;
use cli_base::output::Report;
use mesh_identity::CredentialsDir;
use model::shell;
use node_base::options::NodeOptions;
use serde::Serialize;

use crate::node::machine;

#[derive(Serialize)]
pub(super) struct InitReport {
    pub(super) token: Option<String>,
    /// Set only for a terminal.
    pub(super) recovery_private_key: Option<String>,
    pub(super) data_dir: String,
    pub(super) mesh_id: String,
    pub(super) address: String,
    /// Why `address` may be the wrong one.
    #[serde(skip)]
    pub(super) doubt: Option<String>,
    #[serde(skip)]
    pub(super) is_new: bool,
    #[serde(skip)]
    pub(super) lacks_recovery_key: bool,
    /// sudo keeps its arguments in the process list, so a token must not be among them.
    #[serde(skip)]
    pub(super) is_under_sudo: bool,
}

impl InitReport {
    /// The report of a node that is set up, without a token.
    pub(super) fn new(options: &NodeOptions, is_new: bool) -> Result<Self, CommandError> {
        let credentials = CredentialsDir::of_node(&options.data_dir).load()?;
        let host = options.addresses.client.advertise.host();
        let others = machine::other_addresses(&host);
        let alternatives =
            || (!others.is_empty()).then(|| format!("This machine also has {}", others.join(", ")));
        Ok(Self {
            token: None,
            recovery_private_key: None,
            data_dir: options.data_dir.display().to_string(),
            mesh_id: credentials
                .iter()
                .map(|it| it.trust.mesh_id.to_string())
                .collect(),
            address: host.to_string(),
            doubt: machine::mismatch(&host).or_else(alternatives),
            is_new,
            lacks_recovery_key: false,
            is_under_sudo: std::env::var_os("SUDO_USER").is_some(),
        })
    }

    fn write_recovery_key(&self, out: &mut dyn Write, flag: &str) -> io::Result<()> {
        if let Some(key) = &self.recovery_private_key {
            writeln!(
                out,
                "Keep this recovery key safe, off this machine. Backups need it, and it is shown only now:"
            )?;
            writeln!(out)?;
            writeln!(out, "  {key}")?;
        } else if self.lacks_recovery_key {
            writeln!(
                out,
                "Backups need a recovery key. Create one, and keep the file safe, off this machine:"
            )?;
            writeln!(out)?;
            writeln!(out, "  skein snapshot key create recovery.key{flag}")?;
        } else {
            return Ok(());
        }
        writeln!(out)
    }
}

impl Report for InitReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let (mesh, address) = (&self.mesh_id, &self.address);
        if self.is_new {
            writeln!(out, "Founded mesh {mesh} on {address}.")?;
        } else {
            writeln!(out)?;
            writeln!(out, "This is the only server of mesh {mesh}, on {address}.")?;
        }
        if let Some(doubt) = &self.doubt {
            writeln!(out, "{doubt}.")?;
            writeln!(
                out,
                "If the other machines cannot reach {address}, restart with --advertise ADDRESS, which is remembered."
            )?;
        }
        let flag = shell::flag("data-dir", self.data_dir.as_bytes());
        if let Some(token) = &self.token {
            let flag = if self.data_dir == DEFAULT_DATA_DIR {
                ""
            } else {
                &flag
            };
            writeln!(
                out,
                "To add up to four servers within the next hour, run this on each:"
            )?;
            writeln!(out)?;
            if self.is_under_sudo {
                writeln!(out, "  sudo skein join{flag}")?;
                writeln!(out)?;
                writeln!(out, "When it asks, enter this token:")?;
                writeln!(out)?;
                writeln!(out, "  {token}")?;
            } else {
                writeln!(out, "  skein join {token}{flag}")?;
            }
            writeln!(out)?;
        }
        writeln!(
            out,
            "To create a token for `skein login` (other roles: viewer, monitor, agent, server), run this here:"
        )?;
        writeln!(out)?;
        writeln!(out, "  skein token create{flag} --role admin")?;
        writeln!(out)?;
        self.write_recovery_key(out, &flag)
    }
}
