//! `skein join`: enrolls this machine with a token, and runs its node.

mod attempt;
mod provisioned;
mod rejoin;

use std::process::ExitCode;
use std::time::Duration;

use cli_base::client::options::{OutputFlag, duration};
use cli_base::client::session::block_on;
use cli_base::client::token_source::TokenSource;
use cli_base::error::CommandError;
use cli_base::output::Output;

use super::flags::Node;
use super::owner::act_as_owner;
use super::{Settings, preflight};

/// Join a mesh with a token, and run a server or an agent
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein join skein1_…
  skein join --token-file token --data-dir /var/lib/skein --advertise m2.example.com

The token decides whether the node is a server or an agent. All ports are authenticated, and by
default listen on all interfaces, or only on the advertised address if that is loopback. The name
and --advertise are remembered.

On a data directory that is already set up, it just runs the node, which also looks for its servers
at the token's addresses.

For ports, limits, snapshots and more, it also takes the flags in `skein node --help`.")]
pub struct Join {
    #[command(flatten)]
    token: TokenSource,
    /// How long to keep trying the servers; a token from `skein provision` is tried until it works
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration)]
    timeout: Duration,
    /// If this agent was removed, or the token is from another mesh, enroll it again
    #[arg(long)]
    rejoin: bool,
    #[command(flatten)]
    format: OutputFlag,
    #[command(flatten)]
    node: Node,
}

impl Join {
    /// Runs the node until it is asked to stop.
    pub fn run(self) -> ExitCode {
        let mut output = Output::standard(self.format.output);
        super::run(&mut output, |output| self.prepare(output))
    }

    fn prepare(self, output: &mut Output<'_>) -> Result<Settings, CommandError> {
        let node = self.node.with_config_file()?;
        let dir = node.credentials_dir();
        if dir.is_set_up() {
            if self.rejoin && !node.check {
                let token = self.token.read()?;
                act_as_owner(&node.data_dir())?;
                block_on(Box::pin(rejoin::run(&node, &token, self.timeout, output)))?;
            }
            let mut settings = node.resolve()?;
            let servers = &mut settings.options.fleet.servers;
            if servers.is_empty() {
                servers.extend(self.token.peek().into_iter().flat_map(|it| it.servers));
            }
            return Ok(settings);
        }
        preflight::check_data_dir(&node.data_dir())?;
        let token = self.token.read()?;
        let mut host = attempt::host(&node, &attempt::servers(&node, &token));
        let settings = node.clone().resolve_new(&host)?;
        if settings.is_check {
            return Ok(settings);
        }
        act_as_owner(&node.data_dir())?;
        block_on(Box::pin(async {
            host = match token.provisioning {
                Some(_) => Box::pin(provisioned::join(&node, &token, self.timeout, output)).await?,
                None => attempt::join(&node, &token, &dir, self.timeout).await?,
            };
            Ok(())
        }))?;
        node.resolve_first(&host)
    }
}
