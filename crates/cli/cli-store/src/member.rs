//! Commands that manage the members of the store cluster.

mod change;
pub mod downgrade;
mod identities;
pub mod list;
mod move_leader;

use std::process::ExitCode;

use cli_base::client::runner::Remote;

/// Manage the members of the store cluster
#[derive(Debug, clap::Subcommand)]
pub enum MemberCommand {
    List(Remote<list::Members>),
    Add(Remote<change::Add>),
    Update(Remote<change::Update>),
    Remove(Remote<change::Remove>),
    Promote(Remote<change::Promote>),
    MoveLeader(Remote<move_leader::MoveLeader>),
}

impl MemberCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::List(command) => command.run(),
            Self::Add(command) => command.run(),
            Self::Update(command) => command.run(),
            Self::Remove(command) => command.run(),
            Self::Promote(command) => command.run(),
            Self::MoveLeader(command) => command.run(),
        }
    }
}
