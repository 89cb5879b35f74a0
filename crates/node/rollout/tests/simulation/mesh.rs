//! A mesh with random traffic, a store for one record, and a leader that steps once a second.

use std::collections::BTreeMap;
use std::time::Duration;

use rollout::{
    Affected, Change, Checks, Command, Controller, Endpoints, Interval, Node, Now, Policy, Report,
    Rollout, Series, State,
};

use crate::workload::{Behavior, Random, Route, Server};

const EPOCH_MS: u64 = 1_800_000_000_000;

/// A change that affects this traffic on all nodes.
pub(crate) fn changing(series: impl IntoIterator<Item = Series>) -> Change {
    let affected = |series| Affected {
        series,
        nodes: Vec::new(),
        is_indirect: false,
    };
    Change {
        affected: Some(series.into_iter().map(affected).collect()),
        ..Change::default()
    }
}

/// A policy that sets `min_requests`.
pub(crate) fn strict() -> Policy {
    Policy {
        passes_idle: false,
        ..Policy::default()
    }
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
    /// What it counts in each step besides the routes.
    pub(crate) calls: Interval,
    server: Server,
    /// Its traffic without the change.
    history: Vec<Interval>,
    /// Whether the leader has had a report from it.
    is_known: bool,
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
    /// If set, the leader watches a completed change, and this is whether that is the last one.
    pub(crate) is_last: Option<bool>,
    controller: Controller,
    skew_ms: i64,
    boot_s: u64,
    /// The clock of the workload.
    served_s: u64,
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
                checks: Checks::Passed(vec!["1 listener is open".into()]),
                ..Report::default()
            },
            is_down: false,
            is_stuck: false,
            load: 1.0,
            errors: 0.0,
            calls: Interval::default(),
            server: Server::default(),
            history: Vec::new(),
            is_known: false,
        };
        Self {
            machines: zones.chars().enumerate().map(machine).collect(),
            routes,
            record: None,
            seconds: 0,
            writes: 0,
            is_read_only: false,
            is_last: None,
            controller: Controller::default(),
            skew_ms: 0,
            boot_s: 0,
            served_s: seed % 1000 * 7,
            random: Random(seed),
        }
    }

    /// Three nodes. With an odd seed, one has all the traffic.
    pub(crate) fn of_three(routes: &[Route], seed: u64) -> Self {
        let mut mesh = Self::new("abc", routes.to_vec(), seed);
        mesh.machines[1..]
            .iter_mut()
            .for_each(|it| it.load = (1 - seed % 2) as f64);
        mesh
    }

    /// Serves traffic for a while, and then commits a change with the default policy.
    pub(crate) fn start(self) -> Self {
        self.start_with(Change::default(), Policy::default())
    }

    pub(crate) fn start_with(mut self, change: Change, policy: Policy) -> Self {
        if self.machines[0].history.is_empty() {
            self.warm_up(30);
        }
        let change = Change {
            version: 7,
            ..change
        };
        self.record = Some(Rollout::staged(change, policy, EPOCH_MS));
        self
    }

    /// Serves traffic before the change.
    pub(crate) fn warm_up(&mut self, seconds: u64) {
        (0..seconds / 5).for_each(|_| self.serve(5));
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
        self.machines.iter_mut().for_each(|it| it.is_known = false);
        self.skew_ms = skew_ms;
        self.boot_s = self.random.next() % 100_000;
    }

    pub(crate) fn restart(&mut self, index: usize, is_clean: bool) {
        let report = &mut self.machines[index].report;
        report.incarnation += 1;
        report.is_clean_start = is_clean;
        self.machines[index].history.clear();
    }

    pub(crate) fn command(&mut self, command: Command) -> Result<(), String> {
        let next = self.rollout().command(command, "ada", self.unix_ms());
        self.store(&next.map_err(|error| error.to_string())?);
        Ok(())
    }

    /// One second of traffic, and one step of the leader.
    pub(crate) fn tick(&mut self) {
        self.seconds += 1;
        self.serve(1);
        self.step();
    }

    /// One step of the leader.
    pub(crate) fn step(&mut self) {
        let rollout = self.record.as_ref().unwrap();
        let mut nodes = Vec::new();
        for machine in &mut self.machines {
            let is_given = rollout.runs(&machine.node.name);
            let report = (!machine.is_down).then(|| machine.report(is_given));
            nodes.push(Node {
                report,
                ..machine.node.clone()
            });
        }
        let now = Now {
            unix_ms: self.unix_ms(),
            monotonic: Duration::from_secs(self.boot_s + self.seconds),
        };
        let next = match self.is_last {
            Some(is_last) => self.controller.watch(rollout, &nodes, now, is_last),
            None => self.controller.step(rollout, &nodes, now),
        };
        if let Some(next) = next.filter(|_| !self.is_read_only) {
            self.store(&next);
        }
    }

    /// Watches the completed change, with a step every five seconds.
    pub(crate) fn watch_for(&mut self, seconds: u64) {
        self.is_last.get_or_insert(true);
        for _ in 0..seconds / 5 {
            self.seconds += 5;
            self.serve(5);
            self.step();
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

    pub(crate) fn serve(&mut self, seconds: u64) {
        let applied = Vec::from_iter(self.machines.iter().map(|it| it.report.has_applied));
        for (index, machine) in self
            .machines
            .iter_mut()
            .enumerate()
            .filter(|(_, it)| !it.is_down)
        {
            let mut interval = Interval {
                span_ms: seconds * 1000,
                ..machine.calls.clone()
            };
            let mut listeners = BTreeMap::new();
            for route in self
                .routes
                .iter()
                .filter(|it| it.nodes.is_empty() || it.nodes.contains(&index))
            {
                let behavior = if applied[route.served_by.unwrap_or(index)] {
                    route.new
                } else {
                    route.old
                };
                let behavior = Behavior {
                    errors: behavior.errors + machine.errors,
                    ..behavior
                };
                listeners.extend(route.address(behavior));
                for second in self.served_s..self.served_s + seconds {
                    let requests = route.arrivals(machine.load, second, &mut self.random);
                    machine
                        .server
                        .receive(route, behavior, requests, second, &mut self.random);
                }
            }
            machine.server.count(self.served_s + seconds, &mut interval);
            if !applied[index] {
                machine.history.push(interval.clone());
            }
            (machine.report.traffic, machine.report.listeners) = (Some(interval), Some(listeners));
        }
        self.served_s += seconds;
    }
}

impl Machine {
    fn report(&mut self, is_given: bool) -> Report {
        if is_given && !self.is_stuck && !self.report.has_applied {
            (self.report.has_applied, self.report.traffic) = (true, None);
        }
        let mut report = self.report.clone();
        if !std::mem::replace(&mut self.is_known, true) {
            (report.history, report.traffic) = (self.history.clone(), None);
        }
        report
    }
}
