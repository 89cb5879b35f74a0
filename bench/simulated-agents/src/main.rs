//! Simulates many agents in one process, against real servers. `bench/agents --simulated` runs it.
//!
//! Each agent joins with its own identity, and keeps the link and the streams of a real one. It runs
//! no proxy and no gossip; one socket responds to the servers' pings for all.
//!
//! After the joins it reads commands from stdin, and responds to each with one line of JSON:
//! `connect N` replaces all connections, with at most N agents waiting for their feed at a time, and
//! `report` changes nothing.

mod agent;
mod relay;
mod tally;

use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::Parser;
use lifecycle::Executor;
use mesh_gossip::KeyRing;
use mesh_identity::client::{Applicant, Enrollment};
use mesh_identity::{KeyPair, Token};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UdpSocket;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::agent::Agent;
use crate::tally::Tally;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Parser)]
#[command(about = "Simulates many agents against real servers")]
struct Arguments {
    /// A token for agents
    #[arg(long)]
    token: Token,
    /// The number in the name of the first agent
    #[arg(long)]
    first: u32,
    /// The number of agents. Each takes an open file for each server
    #[arg(long)]
    count: u32,
    /// The address that responds to pings
    #[arg(long, default_value = "127.0.0.1:0")]
    gossip_addr: SocketAddr,
}

/// Single-threaded, to leave the cores to the servers.
#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    // On the thread that makes the handshakes, pings would go unanswered while agents connect.
    let pings = Executor::start("pings")?;
    let socket = std::net::UdpSocket::bind(arguments.gossip_addr)?;
    socket.set_nonblocking(true)?;
    let socket = pings.enter(|| UdpSocket::from_std(socket))?;
    let (address, tally) = (socket.local_addr()?, Arc::<Tally>::default());
    let (agents, keys) = join(arguments, address, &tally).await?;
    pings.enter(|| tokio::spawn(mesh_gossip::respond_to_pings(socket, keys)));

    let mut connections = JoinSet::new();
    let mut commands = BufReader::new(tokio::io::stdin()).lines();
    while let Some(command) = commands.next_line().await? {
        if let Some(limit) = command.strip_prefix("connect ") {
            let starts = Arc::new(Semaphore::new(limit.parse()?));
            connections.shutdown().await;
            for agent in &agents {
                connections.spawn(Arc::clone(agent).run(Arc::clone(&starts)));
            }
        }
        let dials = agents.iter().map(|it| it.link.dials()).sum();
        writeln!(std::io::stdout(), "{}", tally.report(dials))?;
    }
    Ok(())
}

/// Returns the agents, and the gossip keys.
async fn join(
    arguments: Arguments,
    address: SocketAddr,
    tally: &Arc<Tally>,
) -> anyhow::Result<(Vec<Arc<Agent>>, KeyRing)> {
    let mut enrollment = Enrollment::new(arguments.token, JOIN_TIMEOUT)?;
    let (mut agents, mut keys, mut starts) = (Vec::new(), None, JoinSet::new());
    for number in arguments.first..arguments.first + arguments.count {
        let applicant = Applicant {
            name: format!("simulated-{number}").parse()?,
            advertise: None,
            hosts: Vec::new(),
            addresses: None,
            servers: Vec::new(),
        };
        let credentials = enrollment.join(&KeyPair::generate(), applicant).await?;
        let agent = Arc::new(Agent::new(&credentials, address, tally)?);
        starts.spawn(Arc::clone(&agent).start_once());
        agents.push(agent);
        keys = credentials.gossip_keys;
    }
    starts.join_all().await;
    let key = keys.context("no agent has joined")?.primary.0;
    Ok((agents, KeyRing::from_keys(&[key])?))
}
