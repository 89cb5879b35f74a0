//! A mesh with random traffic, a store for one record, and a leader that steps once a second.

use std::collections::BTreeMap;
use std::time::Duration;

use rollout::{
    Change, Command, Controller, Counts, Endpoints, Latency, Node, Now, Policy, Report, Rollout,
    Series, State,
};

const EPOCH_MS: u64 = 1_800_000_000_000;

/// How a route responds.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Behavior {
    pub(crate) errors: f64,
    pub(crate) client_errors: f64,
    pub(crate) delay_ms: f64,
    /// The route no longer matches, so its requests get a 404 from the virtual host.
    pub(crate) is_unrouted: bool,
    /// Requests fail after this many seconds, and are not counted until then.
    pub(crate) hang_s: u64,
    pub(crate) is_renamed: bool,
}

impl Behavior {
    pub(crate) fn failing(errors: f64) -> Self {
        Self {
            errors,
            ..Self::default()
        }
    }

    pub(crate) fn rejecting(client_errors: f64) -> Self {
        Self {
            client_errors,
            ..Self::default()
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Route {
    pub(crate) name: String,
    /// Requests a second on each node.
    pub(crate) rate: f64,
    pub(crate) old: Behavior,
    pub(crate) new: Behavior,
}

impl Route {
    pub(crate) fn steady(name: &str, rate: f64, behavior: Behavior) -> Self {
        Self {
            name: name.to_owned(),
            rate,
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
}

pub(crate) fn healthy(rate: f64) -> Vec<Route> {
    vec![Route::steady("main", rate, Behavior::default())]
}

pub(crate) struct Machine {
    pub(crate) node: Node,
    pub(crate) report: Report,
    pub(crate) is_down: bool,
    pub(crate) is_stuck: bool,
    /// Multiplies the rate of every route.
    pub(crate) load: f64,
    /// The share of requests that fail on this node whatever it runs.
    pub(crate) errors: f64,
    applied_s: u64,
}

pub(crate) struct Mesh {
    pub(crate) machines: Vec<Machine>,
    pub(crate) routes: Vec<Route>,
    pub(crate) record: Option<Rollout>,
    /// The seconds since the change was committed.
    pub(crate) seconds: u64,
    pub(crate) writes: u64,
    /// Whether the store refuses the leader's writes.
    pub(crate) is_read_only: bool,
    controller: Controller,
    skew_ms: i64,
    boot_s: u64,
    random: Random,
}

impl Mesh {
    /// Nodes `n1`, `n2` and so on, in the zones that the letters name. `n1` leads.
    pub(crate) fn new(zones: &str, routes: Vec<Route>, seed: u64) -> Self {
        let machine = |(index, zone): (usize, char)| Machine {
            node: Node {
                name: format!("n{}", index + 1).parse().unwrap(),
                labels: BTreeMap::from([("zone".to_owned(), zone.to_string())]),
                is_leader: index == 0,
                is_excused: false,
                report: None,
            },
            report: Report {
                clusters: [(
                    "api".to_owned(),
                    Endpoints {
                        healthy: 4,
                        total: 4,
                    },
                )]
                .into(),
                ..Report::default()
            },
            is_down: false,
            is_stuck: false,
            load: 1.0,
            errors: 0.0,
            applied_s: 0,
        };
        Self {
            machines: zones.chars().enumerate().map(machine).collect(),
            routes,
            record: None,
            seconds: 0,
            writes: 0,
            is_read_only: false,
            controller: Controller::default(),
            skew_ms: 0,
            boot_s: 0,
            random: Random(seed),
        }
    }

    /// Serves traffic for a while, and then commits a change with the default policy.
    pub(crate) fn start(self) -> Self {
        self.start_with(Change::default(), Policy::default())
    }

    pub(crate) fn start_with(mut self, change: Change, policy: Policy) -> Self {
        self.serve(15.0);
        let change = Change {
            version: 7,
            ..change
        };
        self.record = Some(Rollout::staged(change, policy, EPOCH_MS));
        self
    }

    pub(crate) fn start_unstaged(mut self, change: Change) -> Self {
        self.record = Some(Rollout::unstaged(change, EPOCH_MS));
        self
    }

    pub(crate) fn rollout(&self) -> &Rollout {
        self.record.as_ref().unwrap()
    }

    pub(crate) fn unix_ms(&self) -> u64 {
        (EPOCH_MS + self.seconds * 1000).saturating_add_signed(self.skew_ms)
    }

    /// The names of the nodes that have been given the change.
    pub(crate) fn audience(&self) -> Vec<&str> {
        let names = self.machines.iter().map(|it| &it.node.name);
        let running = names.filter(|name| self.rollout().runs(name));
        running.map(|name| name.as_str()).collect()
    }

    /// Replaces the leader by one with no memory and clocks of its own.
    pub(crate) fn change_leader(&mut self, skew_ms: i64) {
        self.controller = Controller::default();
        self.skew_ms = skew_ms;
        self.boot_s = self.random.next() % 100_000;
    }

    pub(crate) fn restart(&mut self, index: usize, is_clean: bool) {
        let report = &mut self.machines[index].report;
        report.incarnation += 1;
        report.is_clean_start = is_clean;
        report.traffic = Default::default();
    }

    pub(crate) fn command(&mut self, command: Command) -> Result<(), String> {
        let next = self.rollout().command(command, "ada", self.unix_ms());
        self.store(&next.map_err(|error| error.to_string())?);
        Ok(())
    }

    /// One second of traffic, and one step of the leader.
    pub(crate) fn tick(&mut self) {
        self.seconds += 1;
        self.serve(1.0);
        let rollout = self.record.as_ref().unwrap();
        let mut nodes = Vec::new();
        for machine in &mut self.machines {
            let is_given = rollout.runs(&machine.node.name);
            machine.report.has_applied |= is_given && !machine.is_stuck && !machine.is_down;
            machine.applied_s += u64::from(machine.report.has_applied);
            let report = (!machine.is_down).then(|| machine.report.clone());
            nodes.push(Node {
                report,
                ..machine.node.clone()
            });
        }
        let now = Now {
            unix_ms: self.unix_ms(),
            monotonic: Duration::from_secs(self.boot_s + self.seconds),
        };
        let next = self.controller.step(rollout, &nodes, now);
        if let Some(next) = next.filter(|_| !self.is_read_only) {
            self.store(&next);
        }
    }

    pub(crate) fn tick_for(&mut self, seconds: u64) {
        (0..seconds).for_each(|_| self.tick());
    }

    pub(crate) fn run_until(&mut self, is_reached: impl Fn(&Rollout) -> bool) {
        let limit = self.seconds + 400;
        while !is_reached(self.rollout()) {
            assert!(self.seconds < limit, "stuck: {}", self.rollout().summary());
            self.tick();
        }
    }

    pub(crate) fn run_to_stage(&mut self, stage: usize) {
        self.run_until(|it| it.stage == stage && it.state == State::Baking);
    }

    /// Runs until the roll-out ends or needs an operator.
    pub(crate) fn run(&mut self) -> State {
        self.run_until(|it| !matches!(it.state, State::Preparing | State::Baking));
        self.rollout().state
    }

    #[track_caller]
    pub(crate) fn expect(&mut self, state: State, reason: &str) {
        let is_expected = self.run() == state && self.rollout().reason.contains(reason);
        assert!(
            is_expected,
            "after {} s: {}",
            self.seconds,
            self.rollout().summary()
        );
    }

    /// Goes through JSON, as in the store.
    fn store(&mut self, next: &Rollout) {
        let json = serde_json::to_vec(next).unwrap();
        self.record = Some(serde_json::from_slice(&json).unwrap());
        assert_eq!(self.rollout(), next);
        self.writes += 1;
    }

    fn serve(&mut self, seconds: f64) {
        for machine in self.machines.iter_mut().filter(|it| !it.is_down) {
            for route in &self.routes {
                machine.serve(route, seconds, &mut self.random);
            }
        }
    }
}

impl Machine {
    fn serve(&mut self, route: &Route, seconds: f64, random: &mut Random) {
        let behavior = if self.report.has_applied {
            route.new
        } else {
            route.old
        };
        let requests = random.arrivals(route.rate * self.load * seconds);
        if requests == 0 || self.applied_s < behavior.hang_s {
            return;
        }
        let mut counts = Counts {
            requests,
            ..Counts::default()
        };
        let mut stragglers = 0;
        for _ in 0..requests {
            if random.unit() < behavior.errors + self.errors {
                counts.errors += 1;
            } else if behavior.is_unrouted || random.unit() < behavior.client_errors {
                counts.client_errors += 1;
            }
            stragglers += u64::from(random.unit() < 0.03);
        }
        let usual = (behavior.delay_ms + 3.0, requests - stragglers);
        let latency = Latency::from_buckets([usual, (behavior.delay_ms + 400.0, stragglers)]);
        let suffix = if behavior.is_renamed { "-renamed" } else { "" };
        let name = Series::Route {
            host: "shop".into(),
            route: format!("{}{suffix}", route.name),
        };
        let series = [Series::Host("shop".into()), name];
        let traffic = &mut self.report.traffic;
        let add = |sum: &mut Counts| {
            sum.requests += counts.requests;
            sum.errors += counts.errors;
            sum.client_errors += counts.client_errors;
            sum.latency.add(&latency);
        };
        add(&mut traffic.total);
        for series in series
            .into_iter()
            .take(if behavior.is_unrouted { 1 } else { 2 })
        {
            add(traffic.series.entry(series).or_default());
        }
    }
}

/// SplitMix64.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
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
