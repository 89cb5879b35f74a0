//! The top-level command line: parsing and dispatch.
//!
//! Each command defines its own flags and help text.

mod arguments;
mod config;
mod help;
mod hints;
mod namespace;
#[cfg_attr(not(feature = "node"), path = "cli/without_node.rs")]
pub(crate) mod node;
mod usage;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use cli_base::client::runner::{Remote, run_local};
use cli_base::output::{Format, Output};
use cli_config::apply::Apply;
use cli_config::authz::AuthzCommand;
use cli_config::plugin::PluginCommand;
use cli_config::secret::SecretCommand;
use cli_migrate::export::ExportCommand;
use cli_migrate::import::ImportCommand;
use cli_migrate::xds::XdsCommand;
use cli_observe::doctor::DoctorCommand;
use cli_observe::endpoints::EndpointsCommand;
use cli_observe::errors::ErrorsCommand;
use cli_observe::events::EventsCommand;
use cli_observe::explain::Explain;
use cli_observe::forward::Forward;
use cli_observe::graph::GraphCommand;
use cli_observe::peers::Peers;
use cli_observe::restart::RestartCommand;
use cli_observe::rollout::RolloutCommand;
use cli_observe::services::ServicesCommand;
use cli_observe::status::Status;
use cli_observe::top::TopCommand;
use cli_observe::ui::Ui;
use cli_store::kv::KvCommand;
use cli_store::kv::keys::{Del, Get, Put};
use cli_store::kv::watch::Watch;
use cli_store::member::MemberCommand;
use cli_store::member::downgrade::DowngradeCommand;
use cli_store::member::list::Members;
use cli_store::render::Render;
use cli_trust::auth::role::RoleCommand;
use cli_trust::auth::toggle::AuthCommand;
use cli_trust::auth::user::UserCommand;
use cli_trust::ca::CaCommand;
use cli_trust::cert::CertCommand;
use cli_trust::context::ContextCommand;
use cli_trust::env::Env;
use cli_trust::gossip::GossipCommand;
use cli_trust::hash::HashCommand;
use cli_trust::keygen::Keygen;
use cli_trust::leave::Leave;
use cli_trust::login::{Login, Logout};
use cli_trust::registry::IdentityCommand;
use cli_trust::token::TokenCommand;

use crate::completions::Completions;
use crate::man::Man;

/// A replicated config store with a proxy on every node
#[derive(Debug, Parser)]
#[command(name = "skein", version = telemetry::VERSION, max_term_width = 100)]
#[command(after_help = "\
`skein COMMAND --help` shows flags and examples. Connection flags, such as --endpoints and
--context, may also come before the command.

Exit codes:
  0  success
  1  error
  2  invalid command line
  3  refused without changing anything: invalid config, a failed condition, or a risk to the quorum
  4  not found

Environment:
  SKEIN_CONTEXT, SKEIN_DATA_DIR                    defaults for --context and --data-dir
  SKEIN_TOKEN                                      the token of `join` and `login`
  SKEIN_ENDPOINTS                                  default for --endpoints
  SKEIN_CACERT, SKEIN_CERT, SKEIN_KEY              defaults for --cacert, --cert and --key
  SKEIN_USER, SKEIN_PASSWORD, SKEIN_PASSWORD_FILE  defaults for --user and its password")]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The top-level commands. Each needs a place in the groups of [`help`].
#[derive(Debug, Subcommand)]
#[allow(
    clippy::large_enum_variant,
    reason = "only one value is created per process"
)]
pub(crate) enum Command {
    #[command(flatten)]
    OnNode(node::Command),
    Leave(Leave),
    Login(Login),
    Logout(Logout),
    #[command(subcommand)]
    Context(ContextCommand),
    Env(Env),
    Put(Remote<Put>),
    Get(Remote<Get>),
    Del(Remote<Del>),
    Watch(Remote<Watch>),
    Render(Remote<Render>),
    #[command(subcommand)]
    Kv(KvCommand),
    Apply(Remote<Apply>),
    #[command(subcommand)]
    Config(config::ConfigCommand),
    #[command(subcommand)]
    Rollout(RolloutCommand),
    Status(Remote<Status>),
    Members(Remote<Members>),
    #[command(subcommand)]
    Member(MemberCommand),
    #[command(subcommand)]
    Token(TokenCommand),
    #[command(subcommand)]
    Identity(IdentityCommand),
    #[command(subcommand)]
    Ca(CaCommand),
    #[command(subcommand)]
    Gossip(GossipCommand),
    #[command(subcommand)]
    Downgrade(DowngradeCommand),
    #[command(subcommand)]
    Auth(AuthCommand),
    #[command(subcommand)]
    User(UserCommand),
    #[command(subcommand)]
    Role(RoleCommand),
    #[command(subcommand)]
    Secret(SecretCommand),
    #[command(subcommand)]
    Cert(CertCommand),
    #[command(subcommand)]
    Plugin(PluginCommand),
    Ui(Remote<Ui>),
    Peers(Remote<Peers>),
    Top(Remote<TopCommand>),
    Endpoints(Remote<EndpointsCommand>),
    Services(Remote<ServicesCommand>),
    Restart(Remote<RestartCommand>),
    Errors(Remote<ErrorsCommand>),
    Events(Remote<EventsCommand>),
    Doctor(Remote<DoctorCommand>),
    Graph(Remote<GraphCommand>),
    Explain(Remote<Explain>),
    Forward(Remote<Forward>),
    #[command(subcommand)]
    Authz(AuthzCommand),
    #[command(subcommand)]
    Import(ImportCommand),
    #[command(subcommand)]
    Export(ExportCommand),
    #[command(subcommand)]
    Xds(XdsCommand),
    Keygen(Keygen),
    #[command(subcommand)]
    Hash(HashCommand),
    Completions(Completions),
    Man(Man),
    /// Print the version of this binary
    #[command(after_help = "Example:\n  skein version")]
    Version,
}

impl Command {
    /// Runs the command and returns the exit code.
    pub(crate) fn run(self) -> ExitCode {
        match self {
            Self::OnNode(command) => command.run(),
            Self::Leave(command) => command.run(),
            Self::Login(command) => run_local(command.format.output, |output| command.run(output)),
            Self::Logout(command) => {
                run_local(command.options.output, |output| command.run(output))
            }
            Self::Context(command) => command.run(),
            Self::Env(command) => run_local(command.options.output, |output| command.run(output)),
            Self::Put(command) => command.run(),
            Self::Get(command) => command.run(),
            Self::Del(command) => command.run(),
            Self::Watch(command) => command.run(),
            Self::Render(command) => command.run(),
            Self::Kv(command) => command.run(),
            Self::Apply(command) => command.run(),
            Self::Config(command) => command.run(),
            Self::Rollout(command) => command.run(),
            Self::Status(command) => command.run(),
            Self::Members(command) => command.run(),
            Self::Member(command) => command.run(),
            Self::Token(command) => command.run(),
            Self::Identity(command) => command.run(),
            Self::Ca(command) => command.run(),
            Self::Gossip(command) => command.run(),
            Self::Downgrade(command) => command.run(),
            Self::Auth(command) => command.run(),
            Self::Authz(command) => command.run(),
            Self::User(command) => command.run(),
            Self::Role(command) => command.run(),
            Self::Secret(command) => command.run(),
            Self::Cert(command) => command.run(),
            Self::Plugin(command) => command.run(),
            Self::Ui(command) => command.run(),
            Self::Peers(command) => command.run(),
            Self::Top(command) => command.run(),
            Self::Endpoints(command) => command.run(),
            Self::Services(command) => command.run(),
            Self::Restart(command) => command.run(),
            Self::Errors(command) => command.run(),
            Self::Events(command) => command.run(),
            Self::Doctor(command) => command.run(),
            Self::Graph(command) => command.run(),
            Self::Explain(command) => command.run(),
            Self::Forward(command) => command.run(),
            Self::Xds(command) => command.run(),
            Self::Keygen(command) => run_local(Format::Text, |output| command.run(output)),
            Self::Import(command) => command.run(),
            Self::Export(command) => command.run(),
            Self::Hash(command) => command.run(),
            Self::Completions(command) => {
                run_local(Format::Text, |output| command.run(tree(), output))
            }
            Self::Man(command) => run_local(Format::Text, |_| command.run(tree())),
            Self::Version => run_local(Format::Text, |output| {
                output.raw(tree().render_version().as_bytes())
            }),
        }
    }
}

/// Runs a command line and returns the exit code.
pub(crate) fn run(arguments: &[OsString]) -> ExitCode {
    let (command, warning) = match parse(arguments) {
        Ok(parsed) => parsed,
        Err(error) => return usage::report(&error, arguments),
    };
    let output = || Output::standard(usage::requested_format(arguments));
    let token = match &command {
        Command::Login(login) => Some(&login.token),
        Command::OnNode(command) => command.token(),
        _ => None,
    };
    if let Some(Err(error)) = token.map(|it| it.hide_argument(arguments)) {
        return output().finish(Err(error));
    }
    node::inherit_sockets(&command);
    if let Some(warning) = warning {
        output().note(&warning);
    }
    command.run()
}

/// Returns the command, and a warning about a flag that it ignores.
fn parse(line: &[OsString]) -> Result<(Command, Option<String>), clap::Error> {
    let mut root = tree();
    let line = arguments::move_connection_flags(&root, line);
    if line.len() == 1 {
        root = help::list_first_commands(root);
    }
    let mut matches = root.try_get_matches_from_mut(&line);
    if matches.is_err()
        && let Some(line) = arguments::attach_wait_duration(&line)
    {
        matches = root.try_get_matches_from_mut(line);
    }
    let matches = matches.map_err(|error| hints::suggest_commands(error, &root, &line))?;
    let command = Cli::from_arg_matches(&matches)?.command;
    Ok((command, namespace::warning(&matches)))
}

/// All commands, as the parser, the help, the completions and the manual pages see them.
fn tree() -> clap::Command {
    let root = namespace::offer_where_used(Cli::command(), "skein");
    // Not at the top level, where `skein remove n1` would delete a key.
    let root = root.mut_subcommands(|noun| noun.mut_subcommands(alias_deletions));
    help::group_commands(node::shorten_help(root))
}

/// Makes `del`, `delete` and `remove` interchangeable.
fn alias_deletions(mut command: clap::Command) -> clap::Command {
    let verbs = ["del", "delete", "remove"];
    if let Some(own) = verbs.into_iter().find(|verb| *verb == command.get_name()) {
        command = command.aliases(verbs.into_iter().filter(|verb| *verb != own));
    }
    command.mut_subcommands(alias_deletions)
}

#[cfg(test)]
mod reference;
#[cfg(test)]
mod tests;
