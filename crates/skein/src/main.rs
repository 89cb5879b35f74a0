//! The `skein` binary: the node and its command-line client.

use std::ffi::OsString;
use std::process::ExitCode;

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
    cmd::run::dispatch(&arguments)
        .or_else(|| cmd::lock::guard::dispatch(&arguments))
        .unwrap_or_else(|| cli::run(&arguments))
}
