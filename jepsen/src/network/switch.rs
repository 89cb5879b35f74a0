//! The switch: forwards packets between the nodes' TUN devices, or drops, duplicates or delays
//! them.
//!
//! Each direction of each link has its own settings. Only a packet's headers are inspected.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::net::Ipv4Addr;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tun_rs::SyncDevice;

/// The largest packet: more than any device's MTU.
const PACKET_MAX: usize = 65_536;
/// The offset of the destination address in an IPv4 header.
const DESTINATION: usize = 16;
/// Maximum number of delayed packets; further ones are dropped.
const DELAYED_MAX: usize = 100_000;
/// The buffer of a link with a limited capacity.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(100);

/// The faults of one direction of a link.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Link {
    /// Whether all packets are dropped.
    pub(crate) cut: bool,
    /// The TCP or UDP destination port whose packets are dropped.
    pub(crate) blocked_port: Option<u16>,
    /// The probability that a packet is lost.
    pub(crate) loss: f64,
    /// The probability that a packet is duplicated.
    pub(crate) duplication: f64,
    /// The delay of every packet.
    pub(crate) delay: Duration,
    /// The maximum additional random delay, which reorders packets.
    pub(crate) jitter: Duration,
    /// Larger packets are dropped without an ICMP message, as in a tunnel with a wrong MTU.
    pub(crate) packet_bytes_max: Option<usize>,
    /// The capacity. Packets queue for up to [`QUEUE_TIME_MAX`].
    pub(crate) bits_per_second: Option<u32>,
}

pub(super) struct Switch {
    ports: Vec<(Ipv4Addr, SyncDevice)>,
    /// Indexed by source, then destination.
    links: RwLock<Vec<Vec<Link>>>,
    /// The one-way delay between any two nodes, in addition to their link's.
    latency: Duration,
    /// Not a lock: one that is contended yields the CPU, which on a busy machine stops a whole port.
    delayed: mpsc::Sender<DelayedPacket>,
}

/// A delayed packet: its due time, destination port and bytes.
type DelayedPacket = (Instant, usize, Vec<u8>);

impl Switch {
    /// Starts the threads; they end with the process. The last port is the clients', which has no
    /// latency.
    pub(super) fn start(
        ports: Vec<(Ipv4Addr, SyncDevice)>,
        seed: u64,
        round_trip: Duration,
    ) -> std::io::Result<Arc<Self>> {
        let count = ports.len();
        let (delayed, arrivals) = mpsc::channel();
        let switch = Arc::new(Self {
            ports,
            links: RwLock::new(vec![vec![Link::default(); count]; count]),
            latency: round_trip / 2,
            delayed,
        });
        for from in 0..count {
            let switch = Arc::clone(&switch);
            let rng = SmallRng::seed_from_u64(seed ^ from as u64);
            std::thread::Builder::new()
                .name(format!("port {from}"))
                .spawn(move || switch.read_port(from, rng))?;
        }
        let delivering = Arc::clone(&switch);
        std::thread::Builder::new()
            .name("delayed packets".into())
            .spawn(move || delivering.deliver(&arrivals))?;
        Ok(switch)
    }

    pub(super) fn address(&self, port: usize) -> Ipv4Addr {
        self.ports[port].0
    }

    pub(super) fn link(&self, from: usize, to: usize) -> Link {
        self.links.read()[from][to]
    }

    pub(super) fn change(&self, change: impl Fn(usize, usize, &mut Link)) {
        let mut links = self.links.write();
        for (from, row) in links.iter_mut().enumerate() {
            for (to, link) in row.iter_mut().enumerate() {
                change(from, to, link);
            }
        }
    }

    /// Forwards every packet that arrives on a port.
    fn read_port(&self, from: usize, mut rng: SmallRng) {
        let mut packet = vec![0; PACKET_MAX];
        let mut idle_at = vec![Instant::now(); self.ports.len()];
        while let Ok(length) = self.ports[from].1.recv(&mut packet) {
            let packet = &packet[..length];
            if let Some(to) = self.destination(packet) {
                self.forward(from, to, packet, &mut idle_at[to], &mut rng);
            }
        }
    }

    fn destination(&self, packet: &[u8]) -> Option<usize> {
        let is_ipv4 = packet.first()? >> 4 == 4;
        let address = packet.get(DESTINATION..DESTINATION + 4)?;
        let mut ports = self.ports.iter();
        ports.position(|(port, _)| is_ipv4 && port.octets() == address)
    }

    /// `idle_at` is when the link will have sent its queued packets.
    fn forward(
        &self,
        from: usize,
        to: usize,
        packet: &[u8],
        idle_at: &mut Instant,
        rng: &mut SmallRng,
    ) {
        let link = self.link(from, to);
        let is_blocked =
            link.blocked_port.is_some() && link.blocked_port == destination_port(packet);
        let is_too_large = link.packet_bytes_max.is_some_and(|max| packet.len() > max);
        if link.cut || is_blocked || is_too_large || rng.random_bool(link.loss) {
            return;
        }
        let between_nodes = from.max(to) + 1 < self.ports.len();
        let mut delay = link.delay + self.latency * u32::from(between_nodes);
        if let Some(rate) = link.bits_per_second {
            let now = Instant::now();
            if *idle_at > now + QUEUE_TIME_MAX {
                return;
            }
            *idle_at = now.max(*idle_at) + Duration::from_secs(8 * packet.len() as u64) / rate;
            delay += *idle_at - now;
        }
        for _ in 0..1 + usize::from(rng.random_bool(link.duplication)) {
            let total_delay = delay + link.jitter.mul_f64(rng.random());
            if total_delay.is_zero() {
                self.send(to, packet);
                continue;
            }
            // The receiver ends with the process.
            let _ = self
                .delayed
                .send((Instant::now() + total_delay, to, packet.to_vec()));
        }
    }

    fn send(&self, to: usize, packet: &[u8]) {
        // A full device drops packets, as a real one does.
        let _ = self.ports[to].1.send(packet);
    }

    /// Sends delayed packets when they are due.
    fn deliver(&self, arrivals: &mpsc::Receiver<DelayedPacket>) {
        let mut waiting: BinaryHeap<Reverse<DelayedPacket>> = BinaryHeap::new();
        loop {
            let now = Instant::now();
            let next = waiting.peek().map(|Reverse((due, ..))| *due);
            if next.is_some_and(|due| due <= now) {
                if let Some(Reverse((_, to, packet))) = waiting.pop() {
                    self.send(to, &packet);
                }
                continue;
            }
            let pause = next.map_or(Duration::from_secs(1), |due| due - now);
            if let Ok(packet) = arrivals.recv_timeout(pause)
                && waiting.len() < DELAYED_MAX
            {
                waiting.push(Reverse(packet));
            }
        }
    }
}

/// The destination port of an IPv4 packet with TCP or UDP (RFC 791, 3.1).
fn destination_port(packet: &[u8]) -> Option<u16> {
    let (header_bytes, protocol) = (usize::from(packet.first()? & 0x0f) * 4, *packet.get(9)?);
    let port = packet.get(header_bytes + 2..)?.first_chunk()?;
    matches!(protocol, 6 | 17).then_some(u16::from_be_bytes(*port))
}
