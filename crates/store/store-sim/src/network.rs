//! The network between the machines, as seen through TCP: bytes arrive in order, or not yet.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::stream::{Pipe, Stream};

/// When a connection request is sent again, as in Linux.
const SYN_RETRY: Duration = Duration::from_secs(1);
const BACKLOG: usize = 4096;

/// How bytes move in one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Flow {
    /// They arrive after the latency.
    #[default]
    Free,
    /// Each connection carries this many bytes per second.
    Slow(u32),
    /// They arrive once the flow changes, as when packets are lost and TCP retransmits them.
    Held,
}

/// The path of the connections that one machine opens to another.
#[derive(Debug, Clone, Copy, Default)]
pub struct Link {
    /// From the caller.
    pub requests: Flow,
    /// To the caller.
    pub responses: Flow,
    /// The delay in each direction.
    pub latency: Duration,
    /// The most that is added to it at random.
    pub jitter: Duration,
}

/// A handle to the network.
#[derive(Clone)]
pub struct Network(Arc<Mutex<State>>);

/// A new connection, and its caller.
type Incoming = (Stream, Ipv4Addr);

struct State {
    rng: SmallRng,
    origin: Instant,
    /// By caller and callee.
    links: BTreeMap<(Ipv4Addr, Ipv4Addr), Link>,
    powered_off: BTreeSet<Ipv4Addr>,
    listeners: BTreeMap<SocketAddrV4, mpsc::Sender<Incoming>>,
    routes: Vec<Route>,
    trace: DefaultHasher,
}

struct Route {
    caller: Ipv4Addr,
    callee: Ipv4Addr,
    is_response: bool,
    pipe: Arc<Mutex<Pipe>>,
}

impl Network {
    pub(crate) fn new(seed: u64, origin: Instant) -> Self {
        Self(Arc::new(Mutex::new(State {
            rng: SmallRng::seed_from_u64(seed),
            origin,
            links: BTreeMap::new(),
            powered_off: BTreeSet::new(),
            listeners: BTreeMap::new(),
            routes: Vec::new(),
            trace: DefaultHasher::new(),
        })))
    }

    /// Changes a link, for open connections too.
    pub fn change(&self, caller: Ipv4Addr, callee: Ipv4Addr, change: impl FnOnce(&mut Link)) {
        change(self.0.lock().links.entry((caller, callee)).or_default());
    }

    /// Sets the flow of all packets from one machine to another, whichever opened the connection.
    pub fn set_flow(&self, from: Ipv4Addr, to: Ipv4Addr, flow: Flow) {
        self.change(from, to, |link| link.requests = flow);
        self.change(to, from, |link| link.responses = flow);
    }

    /// How many connections of a link have a request in flight.
    pub fn waiting(&self, caller: Ipv4Addr, callee: Ipv4Addr) -> usize {
        let state = self.0.lock();
        let routes = state
            .routes
            .iter()
            .filter(|it| (it.caller, it.callee, it.is_response) == (caller, callee, false));
        routes
            .filter(|it| !it.pipe.lock().in_flight.is_empty())
            .count()
    }

    /// Breaks the connections to a machine's ports. What was in flight is lost.
    pub fn reset_connections(&self, callee: Ipv4Addr) {
        for route in self
            .0
            .lock()
            .routes
            .extract_if(.., |it| it.callee == callee)
        {
            let mut pipe = route.pipe.lock();
            pipe.is_at_end = true;
            wake(&mut pipe);
        }
    }

    /// A hash of every byte that was delivered so far, with its time and its machines.
    pub fn trace(&self) -> u64 {
        self.0.lock().trace.finish()
    }

    pub(crate) fn set_powered(&self, ip: Ipv4Addr, is_powered: bool) {
        let powered_off = &mut self.0.lock().powered_off;
        match is_powered {
            true => powered_off.remove(&ip),
            false => powered_off.insert(ip),
        };
    }

    pub(crate) fn listen(&self, address: SocketAddrV4) -> mpsc::Receiver<Incoming> {
        let (sender, receiver) = mpsc::channel(BACKLOG);
        self.0.lock().listeners.insert(address, sender);
        receiver
    }

    pub(crate) async fn connect(&self, caller: Ipv4Addr, to: SocketAddrV4) -> io::Result<Stream> {
        let callee = *to.ip();
        let link = || self.0.lock().link(caller, callee);
        while link().requests == Flow::Held || link().responses == Flow::Held {
            sleep(SYN_RETRY).await;
        }
        // Two round trips, for TCP and for the TLS that a real mesh has.
        sleep(link().latency * 4 + Duration::from_millis(1)).await;
        let (own, other) = Stream::pair();
        let mut state = self.0.lock();
        let accepted = state
            .listeners
            .get(&to)
            .and_then(|it| it.try_send((other, caller)).ok());
        accepted.ok_or(io::ErrorKind::ConnectionRefused)?;
        for (is_response, pipe) in [(false, own.output.clone()), (true, own.input.clone())] {
            state.routes.push(Route {
                caller,
                callee,
                is_response,
                pipe,
            });
        }
        Ok(own)
    }

    /// Sends what was written, and delivers what is due. Returns whether anything arrived.
    pub(crate) fn deliver(&self, now: Instant) -> bool {
        let mut state = self.0.lock();
        let (mut routes, mut has_arrived) = (std::mem::take(&mut state.routes), false);
        routes.retain(|route| {
            let mut pipe = route.pipe.lock();
            let is_idle = pipe.written.is_empty() && pipe.in_flight.is_empty() && !pipe.is_closed;
            if !is_idle && state.advance(route, &mut pipe, now) {
                has_arrived = true;
                wake(&mut pipe);
            }
            !pipe.is_at_end
        });
        state.routes = routes;
        has_arrived
    }
}

impl State {
    fn link(&self, caller: Ipv4Addr, callee: Ipv4Addr) -> Link {
        let mut link = self
            .links
            .get(&(caller, callee))
            .copied()
            .unwrap_or_default();
        if self.powered_off.contains(&caller) || self.powered_off.contains(&callee) {
            (link.requests, link.responses) = (Flow::Held, Flow::Held);
        }
        link
    }

    /// Returns whether there is something new for the reader.
    fn advance(&mut self, route: &Route, pipe: &mut Pipe, now: Instant) -> bool {
        let link = self.link(route.caller, route.callee);
        let flow = if route.is_response {
            link.responses
        } else {
            link.requests
        };
        if !pipe.written.is_empty() {
            let packet = pipe.written.split().freeze();
            let mut due = now + link.latency + link.jitter.mul_f32(self.rng.random());
            if let Flow::Slow(rate) = flow {
                let previous = pipe.in_flight.back().map_or(now, |(due, _)| *due);
                due = due.max(previous) + Duration::from_secs(packet.len() as u64) / rate;
            }
            pipe.in_flight.push_back((due, packet));
        }
        if flow == Flow::Held {
            return false;
        }
        let before = pipe.arrived.len();
        while let Some((_, packet)) = pipe.in_flight.pop_front_if(|(due, _)| *due <= now) {
            (now - self.origin, route.caller, route.callee, &packet).hash(&mut self.trace);
            pipe.arrived.extend_from_slice(&packet);
        }
        pipe.is_at_end = pipe.is_closed && pipe.in_flight.is_empty();
        pipe.is_at_end || pipe.arrived.len() > before
    }
}

fn wake(pipe: &mut Pipe) {
    if let Some(reader) = pipe.reader.take() {
        reader.wake();
    }
}
