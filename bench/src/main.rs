//! The load generator behind `bench/run`, for measurements that Python is too slow or too coarse
//! for.
//!
//! It reaches a store only through etcd's API, so etcd and Skein receive identical requests. Each
//! subcommand is one measurement and prints one JSON object. It never starts the system under test.

mod abuse;
mod config;
mod failover;
mod fill;
mod handshakes;
mod http3;
mod leader;
mod leases;
mod origin;
mod requests;
mod stats;
mod store;
mod watch;
mod xds;

use std::io::Write;

use clap::{Parser, Subcommand};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
#[command(about = "Runs one measurement; `bench/run` runs the whole comparison")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Operations of one kind in a closed loop
    Store(store::Arguments),
    /// Fills a store with keys
    Fill(fill::Arguments),
    /// Watch latency with many watchers and a steady rate of puts
    Watch(watch::Arguments),
    /// Waits until every endpoint accepts a put, and reports the leader
    Leader(leader::Arguments),
    /// Kills or terminates the leader, and reports how long writes were unavailable
    Failover(failover::Arguments),
    /// Changes a route, and reports when each node's traffic reflects it
    Config(config::Arguments),
    /// Grants many leases and keeps them alive
    Leases(leases::Arguments),
    /// HTTP requests at a fixed rate
    Requests(requests::Arguments),
    /// TLS connections with one request each
    Handshakes(handshakes::Arguments),
    /// HTTP/3 requests in a closed loop
    Http3(http3::Arguments),
    /// Holds thousands of stalled connections, watchers and unread streams
    Abuse(abuse::Arguments),
    /// Changes an endpoint, and reports when each of many xDS clients receives it
    Xds(xds::Arguments),
}

/// Single-threaded, to leave the cores to the system under test.
#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let results = match Arguments::parse().command {
        Command::Store(arguments) => store::run(arguments).await?,
        Command::Fill(arguments) => fill::run(arguments).await?,
        Command::Watch(arguments) => watch::run(arguments).await?,
        Command::Leader(arguments) => leader::run(arguments).await?,
        Command::Failover(arguments) => failover::run(arguments).await?,
        Command::Config(arguments) => config::run(arguments).await?,
        Command::Leases(arguments) => leases::run(arguments).await?,
        Command::Requests(arguments) => requests::run(&arguments)?,
        Command::Handshakes(arguments) => handshakes::run(arguments).await?,
        Command::Http3(arguments) => http3::run(arguments).await?,
        Command::Abuse(arguments) => abuse::run(arguments).await?,
        Command::Xds(arguments) => xds::run(arguments).await?,
    };
    writeln!(std::io::stdout(), "{results}")?;
    Ok(())
}
