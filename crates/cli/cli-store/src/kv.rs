//! Commands that read and write keys.

mod changes;
pub mod keys;
mod list;
mod listing;
mod transfer;
pub mod watch;

use std::process::ExitCode;

use cli_base::client::runner::Remote;

use self::changes::{apply, erase, history, restore};
use self::keys::{Del, Get, Put};
use self::transfer::{export, import};
use self::watch::Watch;

/// Read, write, list, restore and copy keys
#[derive(Debug, clap::Subcommand)]
pub enum KvCommand {
    /// Read a key, or all keys with a prefix (short form: `skein get`)
    #[command(after_help = examples::<Get>("get", "get"))]
    Get(Remote<Get>),
    /// Write a key (short form: `skein put`)
    #[command(after_help = examples::<Put>("put", "put"))]
    Put(Remote<Put>),
    List(Remote<list::List>),
    /// Delete a key, or all keys with a prefix (short form: `skein del`)
    #[command(after_help = examples::<Del>("del", "delete"))]
    Delete(Remote<Del>),
    /// Watch a key or prefix for changes (short form: `skein watch`)
    #[command(after_help = examples::<Watch>("watch", "watch"))]
    Watch(Remote<Watch>),
    History(Remote<history::History>),
    Restore(Remote<restore::Restore>),
    Apply(Remote<apply::Apply>),
    Diff(Remote<apply::Diff>),
    Erase(Remote<erase::Erase>),
    Export(Remote<export::Export>),
    Import(Remote<import::Import>),
}

impl KvCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Get(command) => command.run(),
            Self::Put(command) => command.run(),
            Self::List(command) => command.run(),
            Self::Delete(command) => command.run(),
            Self::Watch(command) => command.run(),
            Self::History(command) => command.run(),
            Self::Restore(command) => command.run(),
            Self::Apply(command) => command.run(),
            Self::Diff(command) => command.run(),
            Self::Erase(command) => command.run(),
            Self::Export(command) => command.run(),
            Self::Import(command) => command.run(),
        }
    }
}

/// The examples of `skein SHORT`, rewritten for `skein kv LONG`.
fn examples<C: clap::Args>(short: &str, long: &str) -> String {
    let command = C::augment_args(clap::Command::new("examples"));
    let text = command.get_after_help().map(ToString::to_string);
    text.unwrap_or_default()
        .replace(&format!("skein {short} "), &format!("skein kv {long} "))
}
