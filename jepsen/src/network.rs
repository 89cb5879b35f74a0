//! The network of a run: a namespace with one device for each node, and the switch between them.
//!
//! Owns addresses, and how a program is run on a node's side. All of it hangs on this process and on
//! the namespace that it runs in: however it ends, nothing is left. Never touches the host's network.

mod switch;

use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tun_rs::{DeviceBuilder, SyncDevice};

pub(crate) use switch::Link;
use switch::Switch;

/// The last byte of the address of the harness and its clients.
const HOST: u8 = 254;

/// The address that ends in this byte.
const fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, last)
}

/// All nodes' sides, and the harness's own.
pub(crate) struct Network {
    namespaces: Vec<NodeNamespace>,
    switch: Arc<Switch>,
}

/// A namespace that exists as long as its holder, which ends with the pipe to it.
struct NodeNamespace {
    holder: Child,
}

impl Network {
    /// A network of so many nodes. Packets are lost and late by this seed.
    pub(crate) fn new(nodes: usize, seed: u64) -> anyhow::Result<Self> {
        Self::with_latency(nodes, seed, Duration::ZERO)
    }

    /// The same, with a steady round-trip time between the nodes.
    pub(crate) fn with_latency(
        nodes: usize,
        seed: u64,
        round_trip: Duration,
    ) -> anyhow::Result<Self> {
        let mut namespaces = Vec::new();
        let mut ports = Vec::new();
        for at in 0..nodes {
            let namespace = NodeNamespace::open()?;
            let last = u8::try_from(at + 1).context("there are few nodes")?;
            ports.push((address(last), namespace.device(last)?));
            namespaces.push(namespace);
        }
        let device = device(HOST)?;
        bring_up(&|| Command::new("ip"), HOST)?;
        ports.push((address(HOST), device));
        let switch = Switch::start(ports, seed, round_trip)?;
        Ok(Self { namespaces, switch })
    }

    /// How many nodes have a place in it.
    pub(crate) fn nodes(&self) -> usize {
        self.namespaces.len()
    }

    /// The address of a node.
    pub(crate) fn address(&self, node: usize) -> Ipv4Addr {
        self.switch.address(node)
    }

    /// A command that runs this program on the node's side. It has the program's process id.
    pub(crate) fn command(&self, node: usize, program: &str) -> Command {
        self.namespaces[node].command(program)
    }

    /// Changes the links. It is told from which node each leads to which; the harness has the number
    /// after the last node.
    pub(crate) fn change(&self, change: impl Fn(usize, usize, &mut Link)) {
        self.switch.change(change);
    }
}

impl NodeNamespace {
    fn open() -> anyhow::Result<Self> {
        let mut holder = Command::new("unshare")
            .args(["--net", "cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run unshare; install util-linux")?;
        // When a byte comes back, the namespace is there.
        let mut byte = [0];
        let pipes = holder.stdin.as_mut().zip(holder.stdout.as_mut());
        let (to, from) = pipes.context("its pipes are there")?;
        to.write_all(&byte)?;
        from.read_exact(&mut byte)
            .context("unshare --net ended: may this user make network namespaces?")?;
        Ok(Self { holder })
    }

    fn device(&self, last: u8) -> anyhow::Result<SyncDevice> {
        let device = device(last)?;
        let holder = self.holder.id().to_string();
        run(Command::new("ip").args(["link", "set", &name(last), "netns", &holder]))?;
        bring_up(&|| self.command("ip"), last)?;
        Ok(device)
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{}/ns/net", self.holder.id()));
        command.arg(program);
        command
    }
}

fn name(last: u8) -> String {
    format!("jepsen{last}")
}

fn device(last: u8) -> anyhow::Result<SyncDevice> {
    let device = DeviceBuilder::new().name(name(last)).enable(false);
    device
        .build_sync()
        .context("cannot make a TUN device; is there /dev/net/tun, and may this user open it?")
}

fn bring_up(ip: &dyn Fn() -> Command, last: u8) -> anyhow::Result<()> {
    let (name, address) = (name(last), format!("{}/24", address(last)));
    // What a node says to its own address goes through loopback.
    run(ip().args(["link", "set", "lo", "up"]))?;
    run(ip().args(["address", "add", &address, "dev", &name]))?;
    run(ip().args(["link", "set", &name, "up"]))
}

/// Runs a command that should succeed.
fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}; is it installed (iproute2)?"))?;
    anyhow::ensure!(
        output.status.success(),
        "{command:?} failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
