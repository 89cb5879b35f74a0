//! The virtual network: one namespace with a TUN device per node, and the switch between them.
//!
//! Everything is tied to this process and its namespace, so nothing remains however it exits. The
//! host's network is never touched.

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

pub(crate) const PEER_PORT: u16 = 2380;
pub(crate) const GOSSIP_PORT: u16 = 7946;
/// The last byte of the address of the harness and its clients.
const HOST: u8 = 254;

/// The address that ends in this byte.
const fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, last)
}

/// The namespaces of all nodes, and the switch.
pub(crate) struct Network {
    namespaces: Vec<NodeNamespace>,
    switch: Arc<Switch>,
}

/// A network namespace, kept alive by a process that exits when its pipe closes.
struct NodeNamespace {
    holder: Child,
}

impl Network {
    /// A network of this many nodes. The seed determines packet loss and delay.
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
        for index in 0..nodes {
            let namespace = NodeNamespace::open()?;
            let last = u8::try_from(index + 1).context("too many nodes")?;
            ports.push((address(last), namespace.device(last)?));
            namespaces.push(namespace);
        }
        let device = device(HOST)?;
        bring_up(&|| Command::new("ip"), HOST)?;
        ports.push((address(HOST), device));
        let switch = Switch::start(ports, seed, round_trip)?;
        Ok(Self { namespaces, switch })
    }

    /// The number of nodes that it has addresses for.
    pub(crate) fn nodes(&self) -> usize {
        self.namespaces.len()
    }

    /// The address of a node.
    pub(crate) fn address(&self, node: usize) -> Ipv4Addr {
        self.switch.address(node)
    }

    /// A command that runs `program` in the node's namespace, under the command's own process id.
    pub(crate) fn command(&self, node: usize, program: &str) -> Command {
        self.namespaces[node].command(program)
    }

    /// Whether a node can connect to another's peer port, which takes packets in both directions.
    pub(crate) fn can_call(&self, from: usize, to: usize) -> bool {
        let (out, back) = (self.switch.link(from, to), self.switch.link(to, from));
        !out.cut && !back.cut && out.blocked_port != Some(PEER_PORT)
    }

    /// Calls `change` with the source, destination and settings of each link. The harness has the
    /// index after the last node.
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
        // Once `cat` echoes a byte, the namespace exists.
        let mut byte = [0];
        let pipes = holder.stdin.as_mut().zip(holder.stdout.as_mut());
        let (to, from) = pipes.context("the child has no pipes")?;
        to.write_all(&byte)?;
        from.read_exact(&mut byte)
            .context("unshare --net exited; may this user create network namespaces?")?;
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
        .context("cannot create a TUN device; does /dev/net/tun exist, and may this user open it?")
}

fn bring_up(ip: &dyn Fn() -> Command, last: u8) -> anyhow::Result<()> {
    let (name, address) = (name(last), format!("{}/24", address(last)));
    // Packets to a node's own address go through loopback.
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
