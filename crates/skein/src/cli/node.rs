//! The commands that need Linux, because they run a node or a workload, or use a node's files.
//!
//! `without_node.rs` replaces this module in the client-only build.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Arg;
use cli_base::client::runner::{Remote, run_local};
use cli_base::client::token_source::TokenSource;
use cli_base::output::{Format, Output};
use cli_demo::Demo;
use cli_demo::upstream::Upstream;
use cli_node::backup::recover::Recover;
use cli_node::backup::snapshot::SnapshotCommand;
pub(super) use cli_node::local_config;
use cli_node::node::{Init, Join, Node, Provision, Serve};
use cli_workload::docker::Docker;
use cli_workload::lock::Lock;
use cli_workload::register::Register;
use cli_workload::run::Run;

/// The flags of `skein node` that the help of `init` and `join` shows. They accept all.
const COMMON_NODE_FLAGS: &[&str] = &[
    "config",
    "name",
    "data_dir",
    "advertise",
    "server",
    "tls_san",
    "zone",
    "label",
    "public_metrics",
];

#[derive(Debug, clap::Subcommand)]
#[allow(
    clippy::large_enum_variant,
    reason = "only one value is created per process"
)]
pub(crate) enum Command {
    Serve(Serve),
    Init(Init),
    Join(Join),
    Node(Node),
    Provision(Provision),
    Demo(Demo),
    #[command(hide = true)]
    Upstream(Upstream),
    Lock(Lock),
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    Recover(Recover),
    Register(Remote<Register>),
    Run(Run),
    Docker(Docker),
}

impl Command {
    pub(super) fn token(&self) -> Option<&TokenSource> {
        match self {
            Self::Join(command) => Some(&command.token),
            _ => None,
        }
    }

    pub(super) fn run(self) -> ExitCode {
        match self {
            Self::Serve(command) => command.run(),
            Self::Init(command) => command.run(),
            Self::Join(command) => command.run(),
            Self::Node(command) => command.run(&mut Output::standard(Format::Text)),
            Self::Provision(command) => command.run(),
            Self::Demo(command) => run_local(Format::Text, |output| command.run(output)),
            Self::Upstream(command) => run_local(Format::Text, |_| Ok(command.run()?)),
            Self::Lock(command) => command.run(),
            Self::Snapshot(command) => command.run(),
            Self::Recover(command) => run_local(command.output, |output| command.run(output)),
            Self::Register(command) => command.run(),
            Self::Run(command) => command.run(),
            Self::Docker(command) => command.run(),
        }
    }
}

/// The subcommands of `skein config` that change a data directory.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ConfigCommand {
    Pin(local_config::Pin),
    Unpin(local_config::Unpin),
}

impl ConfigCommand {
    pub(super) fn run(self) -> ExitCode {
        match self {
            Self::Pin(command) => run_local(command.options.output, |output| command.run(output)),
            Self::Unpin(command) => run_local(command.options.output, |output| command.run(output)),
        }
    }
}

/// Runs this process as a helper of `skein run` or `skein lock`, if it was started as one.
pub(crate) fn run_helper(arguments: &[OsString]) -> Option<ExitCode> {
    cli_workload::run::dispatch(arguments)
        .or_else(|| cli_workload::lock::guard::dispatch(arguments))
}

/// Takes the service manager's descriptors, unless they are meant for the command's child.
pub(super) fn inherit_sockets(command: &super::Command) {
    if !matches!(
        command,
        super::Command::OnNode(Command::Run(_) | Command::Lock(_))
    ) {
        socket_store::inherit();
    }
}

/// Hides the less common flags of `skein node` in the help of `init` and `join`.
pub(super) fn shorten_help(root: clap::Command) -> clap::Command {
    let node = root.find_subcommand("node").expect("`node` is a command");
    let node_flags: Vec<_> = node.get_arguments().map(Arg::get_id).cloned().collect();
    let shorten = |flag: Arg| {
        let id = flag.get_id();
        if node_flags.contains(id) && !COMMON_NODE_FLAGS.contains(&id.as_str()) {
            flag.hide(true)
        } else {
            flag.help_heading(None)
        }
    };
    root.mut_subcommands(|command| match command.get_name() {
        "init" | "join" => command.mut_args(shorten),
        _ => command,
    })
}
