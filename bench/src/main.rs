//! The load program of `bench/run`: what Python is too slow or too coarse for.
//!
//! Speaks etcd's interface only, so that etcd and Skein get the very same requests. Each subcommand
//! is one measurement and prints one JSON object. Never starts or configures what it measures.

mod abuse;
mod config;
mod failover;
mod fan_out;
mod fill;
mod handshakes;
mod leader;
mod leases;
mod origin;
mod requests;
mod stats;
mod store;
mod watch;

use std::io::Write;

use clap::{Parser, Subcommand};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
#[command(about = "One measurement; `bench/run` is the whole comparison")]
struct Arguments {
    #[command(subcommand)]
    what: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Operations of one kind in a closed loop
    Store(store::Arguments),
    /// Fills a store with keys
    Fill(fill::Arguments),
    /// Puts at a steady pace, and how late many watchers hear of them
    Watch(watch::Arguments),
    /// Watchers of one prefix, each on its own stream, beside one writer
    FanOut(fan_out::Arguments),
    /// Waits until every endpoint takes a put, and names the leader
    Leader(leader::Arguments),
    /// Signals the leader to end, and tells how long no put succeeded
    Failover(failover::Arguments),
    /// Changes a route, and tells when each node's traffic follows
    Config(config::Arguments),
    /// Grants many leases and keeps them alive
    Leases(leases::Arguments),
    /// HTTP requests at a fixed rate
    Requests(requests::Arguments),
    /// TLS connections with one request each
    Handshakes(handshakes::Arguments),
    /// Holds thousands of useless connections, watchers and unread streams
    Abuse(abuse::Arguments),
}

/// One thread: the cores belong to what is measured.
#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let figures = match Arguments::parse().what {
        Command::Store(arguments) => store::run(arguments).await?,
        Command::Fill(arguments) => fill::run(arguments).await?,
        Command::Watch(arguments) => watch::run(arguments).await?,
        Command::FanOut(arguments) => fan_out::run(arguments).await?,
        Command::Leader(arguments) => leader::run(arguments).await?,
        Command::Failover(arguments) => failover::run(arguments).await?,
        Command::Config(arguments) => config::run(arguments).await?,
        Command::Leases(arguments) => leases::run(arguments).await?,
        Command::Requests(arguments) => requests::run(&arguments)?,
        Command::Handshakes(arguments) => handshakes::run(arguments).await?,
        Command::Abuse(arguments) => abuse::run(arguments).await?,
    };
    writeln!(std::io::stdout(), "{figures}")?;
    Ok(())
}
