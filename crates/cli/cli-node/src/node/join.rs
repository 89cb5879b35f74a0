//! `skein join`: enrolls this machine with a token, and runs its node.

mod attempt;
mod existing;
mod provisioned;
mod reachability;
mod rejoin;

use std::process::ExitCode;
use std::time::Duration;

use cli_base::client::options::{OutputFlag, duration};
use cli_base::client::session::block_on;
use cli_base::client::token_source::TokenSource;
use cli_base::error::CommandError;
use cli_base::output::Output;
use cli_base::prompt::is_interactive;
use mesh_identity::{Role, Token};

use super::arrival::Arrival;
use super::flags::Node;
use super::owner::act_as_owner;
use super::{Settings, preflight};

/// Join a mesh with a token, and run a server or an agent
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein join skein1_…
  sudo skein join --data-dir /var/lib/skein    # asks for the token, which sudo would show in `ps`
  skein join --token-file token --data-dir /var/lib/skein --advertise m2.example.com

The token decides whether the node is a server or an agent. All ports are authenticated, and by
default listen on all interfaces, or only on the advertised address if that is loopback. The name
and --advertise are remembered.

On a data directory that is already set up, it just runs the node, which also looks for its servers
at the token's addresses. If the token is from another mesh, it refuses on a terminal, and otherwise
warns.

For ports, limits, snapshots and more, it also takes the flags in `skein node --help`.")]
pub struct Join {
    #[command(flatten)]
    pub token: TokenSource,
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
        let node = self.node.clone().with_config_file()?;
        let dir = node.credentials_dir();
        let is_set_up = dir.is_set_up();
        // An interrupted join may have left credentials, but no store.
        let has_store = preflight::has_mesh(&node.data_dir());
        let (mut settings, token) = if is_set_up {
            self.resume(node, output)?
        } else {
            self.enroll(node, output)?
        };
        settings.options.fleet.token_root = token.map(|it| it.root);
        if let Some(credentials) = dir.load()? {
            let is_new = !is_set_up || (credentials.profile.role == Role::Server && !has_store);
            if is_new || output.is_terminal() {
                let arrival = Arrival::new(&credentials, is_new);
                let report = arrival.report(settings.options.clone(), output.format());
                settings.after_start = Some(Box::pin(report));
            }
        }
        Ok(settings)
    }

    /// Runs the node of a data directory that is set up.
    fn resume(
        &self,
        node: Node,
        output: &mut Output<'_>,
    ) -> Result<(Settings, Option<Token>), CommandError> {
        let is_agent =
            (node.credentials_dir().load()?).is_some_and(|it| it.profile.role == Role::Agent);
        let token = if self.rejoin && !node.check {
            Some(self.token.read()?)
        } else {
            self.token.peek()
        };
        if let Some(token) = token.as_ref().filter(|_| !node.check) {
            // One unit file may serve all nodes, so a server ignores --rejoin.
            if self.rejoin && is_agent {
                act_as_owner(&node.data_dir())?;
                block_on(Box::pin(rejoin::run(&node, token, self.timeout, output)))?;
            } else if is_interactive() {
                // A unit repeats its command at every start, and must not be kept from starting.
                block_on(Box::pin(existing::check(&node, token)))?;
            }
        }
        let mut settings = node.resolve()?;
        let servers = &mut settings.options.fleet.servers;
        if servers.is_empty() {
            servers.extend(token.iter().flat_map(|it| it.servers.clone()));
        }
        Ok((settings, token))
    }

    /// Sets the data directory up.
    fn enroll(
        &self,
        node: Node,
        output: &mut Output<'_>,
    ) -> Result<(Settings, Option<Token>), CommandError> {
        preflight::check_data_dir(&node.data_dir())?;
        let token = self.token.read()?;
        let mut host = attempt::host(&node, &attempt::servers(&node, &token));
        let settings = node.clone().resolve_new(&host)?;
        if settings.is_check {
            return Ok((settings, None));
        }
        act_as_owner(&node.data_dir())?;
        block_on(Box::pin(async {
            host = match token.provisioning {
                Some(_) => Box::pin(provisioned::join(&node, &token, self.timeout, output)).await?,
                None => attempt::join(&node, &token, &node.credentials_dir(), self.timeout).await?,
            };
            Ok(())
        }))?;
        Ok((node.resolve_first(&host)?, Some(token)))
    }
}
