//! The `skein` binary: the node and its command-line client.

use std::ffi::OsString;
use std::process::ExitCode;

mod cli;
mod completions;
mod man;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    cli::node::run_helper(&arguments).unwrap_or_else(|| cli::run(&arguments))
}
