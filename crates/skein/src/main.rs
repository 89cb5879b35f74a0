//! The `skein` binary: the node and its command-line client.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;

mod allocator;
mod cli;
mod client;
mod cmd;
mod demo;
mod error;
mod output;
mod parent;
mod prompt;

fn main() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    if let Some(exit_code) = cmd::run::dispatch(&arguments) {
        return exit_code;
    }
    socket_store::inherit();
    match cli::Cli::try_parse_from(&arguments) {
        Ok(cli) => cli.command.run(),
        Err(error) => cli::report_usage_error(&error, &arguments),
    }
}
