//! Random traffic, and what a node counts of it.

use std::net::SocketAddr;

use rollout::{Counts, Flow, Interval, Latency, Series};

/// How a route responds. Numbers without a unit are shares of its requests.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Behavior {
    pub(crate) errors: f64,
    pub(crate) client_errors: f64,
    pub(crate) redirects: f64,
    pub(crate) delay_ms: f64,
    /// Requests end after this many seconds.
    pub(crate) hang_s: u64,
    /// Their responses start at once.
    pub(crate) is_streamed: bool,
    /// Its client errors are clients that give up.
    pub(crate) is_abandoned: bool,
    /// The backend fails for 1.5 s every 17 s.
    pub(crate) has_bursts: bool,
    /// The backend of a TCP connection sends nothing.
    pub(crate) is_mute: bool,
    /// No request arrives.
    pub(crate) is_lost: bool,
    /// The listener has another port.
    pub(crate) is_rebound: bool,
    /// Changes the flow that counts the requests.
    pub(crate) moves: Option<fn(&mut Flow)>,
}

impl Behavior {
    pub(crate) fn with(edit: impl FnOnce(&mut Self)) -> Self {
        let mut behavior = Self::default();
        edit(&mut behavior);
        behavior
    }

    pub(crate) fn failing(errors: f64) -> Self {
        Self::with(|it| it.errors = errors)
    }

    pub(crate) fn rejecting(client_errors: f64) -> Self {
        Self::with(|it| it.client_errors = client_errors)
    }

    pub(crate) fn unrouted() -> Self {
        Self::rejecting(1.0).moving(|it| *it = Flow::at(listener("web")))
    }

    pub(crate) fn closed() -> Self {
        Self::with(|it| (it.is_lost, it.is_rebound) = (true, true))
    }

    pub(crate) fn hanging(hang_s: u64) -> Self {
        Self {
            hang_s,
            ..Self::failing(1.0)
        }
    }

    pub(crate) fn moving(self, moves: fn(&mut Flow)) -> Self {
        Self {
            moves: Some(moves),
            ..self
        }
    }
}

pub(crate) fn listener(name: &str) -> Series {
    Series::Listener(name.into())
}

pub(crate) fn route(name: &str) -> Series {
    Series::Route {
        host: "shop".into(),
        route: name.into(),
    }
}

pub(crate) fn cluster(name: &str) -> Series {
    Series::Cluster(name.into())
}

/// The clients of one flow.
#[derive(Debug, Clone)]
pub(crate) struct Route {
    pub(crate) flow: Flow,
    /// Requests a second on each node.
    pub(crate) rate: f64,
    /// They arrive at this interval instead of at random.
    pub(crate) period_s: Option<u64>,
    /// There is one client, which waits for each response.
    pub(crate) is_serial: bool,
    /// The indexes of its nodes; empty for all.
    pub(crate) nodes: Vec<usize>,
    /// The node whose version decides the behavior on all nodes.
    pub(crate) served_by: Option<usize>,
    pub(crate) old: Behavior,
    pub(crate) new: Behavior,
}

impl Route {
    /// A route of the host `shop` on the listener `web`, to a cluster of the same name.
    pub(crate) fn steady(name: &str, rate: f64, behavior: Behavior) -> Self {
        let flow = Flow {
            entry: Some(listener("web")),
            host: Some(Series::Host("shop".into())),
            route: Some(route(name)),
            target: Some(cluster(name)),
        };
        Self {
            flow,
            rate,
            period_s: None,
            is_serial: false,
            nodes: Vec::new(),
            served_by: None,
            old: behavior,
            new: behavior,
        }
    }

    pub(crate) fn breaking(name: &str, rate: f64, new: Behavior) -> Self {
        Self {
            new,
            ..Self::steady(name, rate, Behavior::default())
        }
    }

    /// Connections or handshakes at `entry`.
    pub(crate) fn at(entry: Series, rate: f64, new: Behavior) -> Self {
        Self {
            flow: Flow::at(entry),
            ..Self::breaking("", rate, new)
        }
    }

    pub(crate) fn every(self, seconds: u64) -> Self {
        Self {
            period_s: Some(seconds),
            ..self
        }
    }

    pub(crate) fn on(self, nodes: &[usize]) -> Self {
        Self {
            nodes: nodes.to_vec(),
            ..self
        }
    }

    pub(crate) fn arrivals(&self, load: f64, second: u64, random: &mut Random) -> u64 {
        match self.period_s {
            Some(period) if second.is_multiple_of(period) => {
                (self.rate * load * period as f64).round() as u64
            }
            Some(_) => 0,
            None => random.arrivals(self.rate * load),
        }
    }

    pub(crate) fn address(&self, behavior: Behavior) -> Option<(String, SocketAddr)> {
        let Some(Series::Listener(name)) = self.flow(behavior).entry else {
            return None;
        };
        let port = if self.flow.entry == Some(listener("web")) {
            80
        } else {
            5432
        };
        Some((name, ([0; 4], port + u16::from(behavior.is_rebound)).into()))
    }

    fn flow(&self, behavior: Behavior) -> Flow {
        let mut flow = self.flow.clone();
        behavior.moves.inspect(|moves| moves(&mut flow));
        flow
    }
}

pub(crate) fn healthy(rate: f64) -> Vec<Route> {
    vec![Route::steady("main", rate, Behavior::default())]
}

/// `route` beside a healthy one with ten requests a second.
pub(crate) fn beside_main(route: Route) -> Vec<Route> {
    [healthy(10.0), vec![route]].concat()
}

/// The requests that a node has not counted yet.
#[derive(Default)]
pub(crate) struct Server(Vec<Batch>);

struct Batch {
    flow: Flow,
    counts: Counts,
    start_s: u64,
    behavior: Behavior,
}

impl Server {
    pub(crate) fn receive(
        &mut self,
        route: &Route,
        behavior: Behavior,
        requests: u64,
        start_s: u64,
        random: &mut Random,
    ) {
        if requests == 0 || behavior.is_lost {
            return;
        }
        let flow = route.flow(behavior);
        let requests = match route.is_serial && behavior.hang_s > 0 {
            true => u64::from(self.0.iter().all(|it| it.flow != flow)),
            false => requests,
        };
        let mut counts = Counts {
            requests,
            ..Counts::default()
        };
        let mut stragglers = 0;
        for _ in 0..requests {
            let is_in_burst = behavior.has_bursts && (start_s % 17) as f64 + random.unit() < 1.5;
            if is_in_burst || random.unit() < behavior.errors {
                counts.errors += 1;
            } else if random.unit() < behavior.client_errors {
                counts.client_errors += 1;
                counts.abandoned += u64::from(behavior.is_abandoned);
            } else if random.unit() < behavior.redirects {
                counts.redirects += 1;
            }
            stragglers += u64::from(random.unit() < 0.03);
        }
        if route.flow.route.is_some() {
            let ms = behavior.delay_ms + behavior.hang_s as f64 * 1000.0;
            counts.latency = Latency::from_buckets([
                (ms + 3.0, requests - stragglers),
                (ms + 400.0, stragglers),
            ]);
        } else {
            counts.sessions = requests - counts.errors - counts.client_errors;
            counts.replied = if behavior.is_mute { 0 } else { counts.sessions };
        }
        self.0.push(Batch {
            flow,
            counts,
            start_s,
            behavior,
        });
    }

    pub(crate) fn count(&mut self, now_s: u64, interval: &mut Interval) {
        self.0.retain(|batch| {
            let age_s = now_s - batch.start_s;
            let is_in_flight = age_s <= batch.behavior.hang_s;
            let mut counts = Counts::default();
            match (is_in_flight, age_s) {
                (false, _) => counts = batch.counts,
                (true, 3..) if batch.behavior.is_streamed => {
                    counts.streaming = batch.counts.requests
                }
                (true, 3..) => counts.waiting = batch.counts.requests,
                (true, _) => {}
            }
            interval.count(&batch.flow, &counts);
            is_in_flight
        });
    }
}

/// SplitMix64.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn unit(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1u64 << 53) as f64
    }

    /// A Poisson-distributed count.
    fn arrivals(&mut self, mean: f64) -> u64 {
        let (mut count, mut time) = (0, 0.0);
        loop {
            time -= (1.0 - self.unit()).ln();
            if time >= mean {
                return count;
            }
            count += 1;
        }
    }
}
