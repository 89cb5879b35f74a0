//! A seeded simulation of nodes that share one limit through delayed and lossy gossip.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::MeshLimit;
use crate::rate_limit::bucket::Rate;
use crate::shares::ShareExchange;

/// The time step, in milliseconds like all times here.
pub(super) const STEP: u64 = 2;

/// The interval of the regular gossip rounds, which repair a lost push.
const ROUND: u64 = 300;

/// The size of a report in a mesh of three nodes.
pub(super) const REPORT_BYTES: usize = 32 * 1024 / 3;

const LIMIT_ID: u64 = 7;

#[derive(Debug, Clone, Copy)]
pub(super) struct Network {
    /// The average time between a node's reports.
    pub(super) interval: u64,
    /// A report takes between half of this time and all of it.
    pub(super) delay: u64,
    /// The probability that a report is lost on its way to one peer.
    pub(super) loss: f64,
}

pub(super) const LAN: Network = Network {
    interval: 50,
    delay: 4,
    loss: 0.01,
};

pub(super) const LOSSY: Network = Network {
    interval: 50,
    delay: 200,
    loss: 0.3,
};

struct Node {
    exchange: Arc<ShareExchange>,
    /// `None` if the node does not run the limit.
    limit: Option<Arc<MeshLimit>>,
    not_before: Instant,
    expiry: Option<Instant>,
    /// The newest report of each node that this one has, including its own.
    reports: Vec<Version>,
    /// Nodes with different values cannot reach each other.
    side: usize,
}

#[derive(Clone, Default)]
struct Version {
    written: u64,
    text: Arc<str>,
}

struct Message {
    arrival: u64,
    to: usize,
    /// Like chitchat, a node relays the reports of all others.
    reports: Vec<Version>,
}

pub(super) struct Mesh {
    pub(super) random: StdRng,
    /// The time since the start.
    pub(super) elapsed: u64,
    start: Instant,
    rate: Rate,
    network: Network,
    nodes: Vec<Node>,
    in_flight: Vec<Message>,
}

impl Mesh {
    pub(super) fn new(nodes: usize, rate: Rate, network: Network, seed: u64) -> Self {
        let mut mesh = Self {
            random: StdRng::seed_from_u64(seed),
            elapsed: 0,
            start: Instant::now(),
            rate,
            network,
            nodes: Vec::new(),
            in_flight: Vec::new(),
        };
        mesh.nodes = (0..nodes).map(|_| mesh.new_node(nodes)).collect();
        mesh
    }

    /// Sends a request, and returns whether it is admitted.
    pub(super) fn request(&self, node: usize, key: u64) -> bool {
        let limit = self.nodes[node].limit.as_ref().unwrap();
        limit.acquire(key, self.now()).is_ok()
    }

    /// Sends requests for one key at random times for `duration`. `load` returns a node's requests
    /// per second at a time. Returns how many were offered and admitted.
    pub(super) fn run(&mut self, duration: u64, load: impl Fn(usize, u64) -> f64) -> Outcome {
        let mut outcome = Outcome {
            offered: vec![0; self.nodes.len()],
            admitted: vec![0; self.nodes.len()],
        };
        for _ in 0..duration / STEP {
            for node in 0..self.nodes.len() {
                let expected = load(node, self.elapsed) * STEP as f64 / 1000.0;
                let extra = expected > 0.0 && self.random.random_bool(expected.fract());
                for _ in 0..expected as u32 + u32::from(extra) {
                    outcome.offered[node] += 1;
                    outcome.admitted[node] += u32::from(self.request(node, 1));
                }
            }
            self.advance(STEP);
        }
        outcome
    }

    /// Lets `duration` pass, with gossip at its end.
    pub(super) fn advance(&mut self, duration: u64) {
        let is_round = (self.elapsed + duration) / ROUND > self.elapsed / ROUND;
        self.elapsed += duration;
        let (elapsed, now) = (self.elapsed, self.now());
        for node in 0..self.nodes.len() {
            if self.publish(node, now) || is_round {
                self.push(node);
            }
        }
        let arrived = self.in_flight.extract_if(.., |it| it.arrival <= elapsed);
        for message in arrived {
            self.nodes[message.to].receive(message, now);
        }
    }

    /// Lets `duration` pass without requests.
    pub(super) fn idle(&mut self, duration: u64) {
        (0..duration / STEP).for_each(|_| self.advance(STEP));
    }

    pub(super) fn set_side(&mut self, node: usize, side: usize) {
        self.nodes[node].side = side;
    }

    pub(super) fn restart(&mut self, node: usize) {
        self.nodes[node] = self.new_node(self.nodes.len());
    }

    pub(super) fn remove_limit(&mut self, node: usize) {
        self.nodes[node].limit = None;
    }

    /// The report that a node currently publishes.
    pub(super) fn report(&self, node: usize) -> &str {
        &self.nodes[node].reports[node].text
    }

    fn now(&self) -> Instant {
        self.start + Duration::from_millis(self.elapsed)
    }

    fn new_node(&self, nodes: usize) -> Node {
        let exchange = Arc::new(ShareExchange::default());
        Node {
            limit: Some(MeshLimit::start(LIMIT_ID, self.rate, &exchange, self.now())),
            exchange,
            not_before: self.now(),
            expiry: None,
            reports: vec![Version::default(); nodes],
            side: 0,
        }
    }

    /// Does what the node's task does. Returns whether the report changed.
    fn publish(&mut self, index: usize, now: Instant) -> bool {
        let node = &mut self.nodes[index];
        let has_usage = |limit: &Arc<MeshLimit>| !limit.queue().is_empty();
        if now < node.not_before
            || !(node.limit.as_ref().is_some_and(has_usage)
                || node.expiry.is_some_and(|expiry| expiry <= now))
        {
            return false;
        }
        let interval = Duration::from_millis(self.network.interval);
        let publication = node.exchange.report(REPORT_BYTES, interval, now);
        (node.not_before, node.expiry) = (publication.not_before, publication.expiry);
        let Some(text) = publication.report else {
            return false;
        };
        node.reports[index] = Version {
            written: self.elapsed,
            text: text.into(),
        };
        true
    }

    fn push(&mut self, from: usize) {
        let Network { delay, loss, .. } = self.network;
        for to in (0..self.nodes.len()).filter(|to| *to != from) {
            if self.nodes[to].side == self.nodes[from].side && !self.random.random_bool(loss) {
                self.in_flight.push(Message {
                    arrival: self.elapsed + self.random.random_range(delay / 2..=delay),
                    to,
                    reports: self.nodes[from].reports.clone(),
                });
            }
        }
    }
}

impl Node {
    fn receive(&mut self, message: Message, now: Instant) {
        let (mut has_news, mut of_peers) = (false, Vec::new());
        for (node, version) in message.reports.into_iter().enumerate() {
            let known = &mut self.reports[node];
            if node != message.to && version.written > known.written {
                (*known, has_news) = (version, true);
            }
            if node != message.to && !known.text.is_empty() {
                of_peers.push(known.text.clone());
            }
        }
        if has_news {
            self.exchange.receive(&of_peers, now);
        }
    }
}

/// Requests by node.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) offered: Vec<u32>,
    pub(super) admitted: Vec<u32>,
}

impl Outcome {
    pub(super) fn total(&self) -> u32 {
        self.admitted.iter().sum()
    }

    pub(super) fn rejected(&self) -> u32 {
        self.offered.iter().sum::<u32>() - self.total()
    }
}
