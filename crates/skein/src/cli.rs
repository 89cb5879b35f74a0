//! The top-level command line: parsing, dispatch and usage errors.
//!
//! Each command defines its own flags and help text.

use std::ffi::{OsStr, OsString};
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

use crate::client::runner::{Remote, run_local};
use crate::cmd::auth::role::RoleCommand;
use crate::cmd::auth::toggle::AuthCommand;
use crate::cmd::auth::user::UserCommand;
use crate::cmd::authz::AuthzCommand;
use crate::cmd::backup::recover::Recover;
use crate::cmd::backup::snapshot::SnapshotCommand;
use crate::cmd::cert::CertCommand;
use crate::cmd::completions::Completions;
use crate::cmd::config::ConfigCommand;
use crate::cmd::config::apply::Apply;
use crate::cmd::export::ExportCommand;
use crate::cmd::hash::HashCommand;
use crate::cmd::identity::ca::CaCommand;
use crate::cmd::identity::context::ContextCommand;
use crate::cmd::identity::env::Env;
use crate::cmd::identity::gossip::GossipCommand;
use crate::cmd::identity::login::{Login, Logout};
use crate::cmd::identity::registry::IdentityCommand;
use crate::cmd::identity::token::TokenCommand;
use crate::cmd::import::ImportCommand;
use crate::cmd::inspect::doctor::DoctorCommand;
use crate::cmd::inspect::endpoints::EndpointsCommand;
use crate::cmd::inspect::errors::ErrorsCommand;
use crate::cmd::inspect::events::EventsCommand;
use crate::cmd::inspect::explain::Explain;
use crate::cmd::inspect::graph::GraphCommand;
use crate::cmd::inspect::peers::Peers;
use crate::cmd::inspect::services::ServicesCommand;
use crate::cmd::inspect::status::Status;
use crate::cmd::inspect::top::TopCommand;
use crate::cmd::inspect::ui::Ui;
use crate::cmd::keygen::Keygen;
use crate::cmd::kv::keys::{Del, Get, Put};
use crate::cmd::kv::watch::Watch;
use crate::cmd::man::Man;
use crate::cmd::member::MemberCommand;
use crate::cmd::member::downgrade::DowngradeCommand;
use crate::cmd::member::list::Members;
use crate::cmd::node::{Init, Join, Node};
use crate::cmd::plugin::PluginCommand;
use crate::cmd::register::Register;
use crate::cmd::rollout::RolloutCommand;
use crate::cmd::run::Run;
use crate::cmd::secret::SecretCommand;
use crate::cmd::xds::XdsCommand;
use crate::demo::Demo;
use crate::demo::upstream::Upstream;
use crate::error::CommandError;
use crate::output::{Format, Output};

/// An etcd-compatible store, gossip membership and a proxy in one binary
#[derive(Debug, Parser)]
#[command(name = "skein", version = telemetry::VERSION, max_term_width = 100)]
#[command(after_help = "\
Exit codes:
  0  success
  1  error
  2  invalid command line
  3  refused without changing anything: invalid config, or a risk to the quorum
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

/// The top-level commands, in the order of `--help`.
#[derive(Debug, Subcommand)]
#[allow(
    clippy::large_enum_variant,
    reason = "only one value is created per process"
)]
pub(crate) enum Command {
    Init(Init),
    Join(Join),
    Node(Node),
    Demo(Demo),
    #[command(hide = true)]
    Upstream(Upstream),
    Login(Login),
    Logout(Logout),
    #[command(subcommand)]
    Context(ContextCommand),
    Env(Env),
    Put(Remote<Put>),
    Get(Remote<Get>),
    Del(Remote<Del>),
    Watch(Remote<Watch>),
    Apply(Remote<Apply>),
    #[command(subcommand)]
    Config(ConfigCommand),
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
    Snapshot(SnapshotCommand),
    Recover(Recover),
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
    Errors(Remote<ErrorsCommand>),
    Events(Remote<EventsCommand>),
    Doctor(Remote<DoctorCommand>),
    Graph(Remote<GraphCommand>),
    Explain(Remote<Explain>),
    Register(Remote<Register>),
    Run(Run),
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
}

impl Command {
    /// Runs the command and returns the exit code.
    pub(crate) fn run(self) -> ExitCode {
        match self {
            Self::Init(command) => command.run(),
            Self::Join(command) => command.run(),
            Self::Node(command) => command.run(&mut Output::standard(Format::Text)),
            Self::Demo(command) => run_local(Format::Text, |output| command.run(output)),
            Self::Upstream(command) => run_local(Format::Text, |_| Ok(command.run()?)),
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
            Self::Snapshot(command) => command.run(),
            Self::Recover(command) => run_local(command.output, |output| command.run(output)),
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
            Self::Errors(command) => command.run(),
            Self::Events(command) => command.run(),
            Self::Doctor(command) => command.run(),
            Self::Graph(command) => command.run(),
            Self::Explain(command) => command.run(),
            Self::Register(command) => command.run(),
            Self::Run(command) => command.run(),
            Self::Xds(command) => command.run(),
            Self::Keygen(command) => run_local(Format::Text, |output| command.run(output)),
            Self::Import(command) => command.run(),
            Self::Export(command) => command.run(),
            Self::Hash(command) => command.run(),
            Self::Completions(command) => {
                run_local(Format::Text, |output| command.run(Cli::command(), output))
            }
            Self::Man(command) => run_local(Format::Text, |_| command.run(Cli::command())),
        }
    }
}

/// Prints help or a usage error, and returns the exit code.
pub(crate) fn report_usage_error(error: &clap::Error, arguments: &[OsString]) -> ExitCode {
    if error.use_stderr() && requested_format(arguments) == Format::Json {
        return Output::standard(Format::Json)
            .finish(Err(CommandError::usage(first_paragraph(error))));
    }
    // A closed output does not change the exit code.
    let _ = error.print();
    u8::try_from(error.exit_code()).map_or(ExitCode::FAILURE, ExitCode::from)
}

/// Returns clap's error message without the usage text that follows it.
fn first_paragraph(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let paragraph = text.split("\n\n").next().unwrap_or_default();
    paragraph
        .strip_prefix("error: ")
        .unwrap_or(paragraph)
        .trim()
        .to_owned()
}

/// Finds `-o json` in a command line that failed to parse.
fn requested_format(arguments: &[OsString]) -> Format {
    let options: Vec<&OsStr> = arguments
        .iter()
        .map(OsString::as_os_str)
        .take_while(|argument| *argument != "--")
        .collect();
    let separate = options
        .windows(2)
        .any(|pair| (pair[0] == "-o" || pair[0] == "--output") && pair[1] == "json");
    let spellings = ["-ojson", "-o=json", "--output=json"];
    let joined = options
        .iter()
        .any(|option| spellings.iter().any(|form| option == form));
    if separate || joined {
        Format::Json
    } else {
        Format::Text
    }
}

#[cfg(test)]
mod tests;
