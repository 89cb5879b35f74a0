//! `skein leave`: an agent removes itself from its mesh.

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Arc;

use cli_base::client::identity::Identity;
use cli_base::client::options::Options;
use cli_base::client::quorum;
use cli_base::client::runner::run_local;
use cli_base::client::session::{Session, block_on};
use cli_base::error::CommandError;
use cli_base::output::{Output, Report};
use mesh_identity::Role;
use model::NodeName;
use serde::Serialize;

use super::service;

/// Remove this machine's agent from the mesh
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  systemctl stop skein && skein leave --data-dir /var/lib/skein

It needs no login. The agent is locked out and its name is free; `skein join --rejoin` brings it
back. To remove a server or another machine, use `skein member remove`.")]
pub struct Leave {
    #[command(flatten)]
    options: Options,
}

impl Leave {
    pub fn run(self) -> ExitCode {
        run_local(self.options.output, |output| {
            block_on(Box::pin(self.leave(output)))
        })
    }

    async fn leave(&self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let identity = Identity::select(&self.options)?;
        let agent = identity.filter(|it| it.credentials().profile.role == Role::Agent);
        let agent = agent.ok_or_else(|| {
            CommandError::usage(
                "pass the --data-dir of an agent; to remove a server, use `skein member remove`",
            )
        })?;
        let profile = agent.credentials().profile;
        // A shutdown script may run twice, and a stopped agent may have missed a rotation.
        if agent.renew_unless_removed().await? {
            let agent = Arc::new(agent);
            let session = Session::of_identity(Arc::clone(&agent), &self.options)?;
            // The removal closes this connection, possibly before the response.
            if let Err(mut error) = service::remove_node(&session, &profile.id.to_string()).await
                && !matches!(agent.renew_unless_removed().await, Ok(false))
            {
                quorum::explain_in(&session, &mut error).await;
                return Err(error);
            }
        }
        output.show(&LeaveReport { name: profile.name })
    }
}

#[derive(Debug, Serialize)]
struct LeaveReport {
    name: NodeName,
}

impl Report for LeaveReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{} has left the mesh", self.name)
    }
}
