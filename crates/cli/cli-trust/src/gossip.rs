//! `skein gossip`: rotates the gossip key of a mesh with the built-in CA.

use std::process::ExitCode;

use cli_base::client::runner::Remote;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::Output;
use control_api::identity::RotateGossipKeyRequest;

use super::rotation::{self, RotateReport};
use super::service;

/// Manage the key that encrypts gossip
#[derive(Debug, clap::Subcommand)]
pub enum GossipCommand {
    RotateKey(Remote<RotateKey>),
}

impl GossipCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::RotateKey(command) => command.run(),
        }
    }
}

/// Replace the gossip key on all nodes, without interrupting gossip
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein gossip rotate-key --wait

Removing a node rotates the key automatically.")]
pub struct RotateKey {
    /// Wait until the old key is no longer accepted
    #[arg(long)]
    wait: bool,
}

impl MeshCommand for RotateKey {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let requested = service::write(session, async |mut client| {
            client.rotate_gossip_key(RotateGossipKeyRequest {}).await
        });
        let generation = requested.await?.generation;
        if self.wait {
            rotation::wait(session, |status| {
                status.gossip.unwrap_or_default().oldest_generation >= generation
            })
            .await?;
        }
        output.show(&RotateReport {
            key: "gossip key",
            generation,
            active: self.wait,
        })
    }
}
