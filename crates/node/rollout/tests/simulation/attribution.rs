//! The invariant that a change of Settings is judged only by the instances that have it, over drawn
//! placements, timings and failures.

use rollout::{
    Change, Ejection, Endpoints, Flow, Instance, InstanceState, Interval, NodeSet, Policy, Series,
    State,
};

use crate::mesh::{Mesh, changing};
use crate::workload::{Behavior, Random, Route, Server, route};

/// The calls a second to each instance.
const RATE: u64 = 20;

/// What is wrong with the instances of one version.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Harm {
    None,
    Errors,
    Slow,
    Hangs,
    Ejected,
    Unhealthy,
}

const HARMS: [Harm; 5] = [
    Harm::Errors,
    Harm::Slow,
    Harm::Hangs,
    Harm::Ejected,
    Harm::Unhealthy,
];

/// What else the change contains.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Routes {
    Unchanged,
    /// Harmless changes to the Service and to the route that leads to it.
    Harmless,
    BrokenToService,
    BrokenElsewhere,
}

struct Process {
    node: usize,
    boot_s: u64,
    restarted_s: Option<u64>,
    server: Server,
}

struct World {
    mesh: Mesh,
    processes: Vec<Process>,
    /// The first hop of the calls, and its node.
    calls: Route,
    caller: usize,
    old: Harm,
    /// When the old version starts to fail.
    onset_s: u64,
    new: Harm,
    routes: Routes,
    random: Random,
}

fn api() -> Series {
    Series::Service("api".into())
}

impl World {
    fn draw(seed: u64, old: Harm, new: Harm, routes: Routes) -> Self {
        let mut random = Random(seed);
        let nodes = 1 + random.next() as usize % 3;
        let processes = Vec::from_iter((0..2 + random.next() % 4).map(|_| Process {
            node: random.next() as usize % nodes,
            boot_s: 1 + random.next() % 15,
            restarted_s: None,
            server: Server::default(),
        }));
        let mut calls = Route::steady("api", 0.0, Behavior::default());
        calls.flow.target = Some(api());
        if routes == Routes::Unchanged && random.next().is_multiple_of(2) {
            calls.old = calls.old.moving(|it| *it = Flow::at(api()));
        }
        let errors = f64::from(routes == Routes::BrokenElsewhere);
        let other = Route::breaking("other", 10.0, Behavior::failing(errors));
        let mut world = Self {
            mesh: Mesh::new(&"abc"[..nodes], vec![other], seed),
            processes,
            calls,
            caller: random.next() as usize % nodes,
            old,
            onset_s: 4 + random.next() % 12,
            new,
            routes,
            random,
        };
        for _ in 0..20 {
            world.serve();
            world.mesh.serve(1);
        }
        let affected = [route("api"), route("other"), api()].into_iter();
        let change = Change {
            settings: [("api".to_owned(), vec![NodeSet::default()])].into(),
            ..changing(affected.filter(|_| routes != Routes::Unchanged))
        };
        world.mesh = world.mesh.start_with(change, Policy::default());
        world
    }

    fn state(&self, index: usize) -> InstanceState {
        let process = &self.processes[index];
        let is_first = self.processes[..index]
            .iter()
            .all(|it| it.node != process.node);
        match process.restarted_s {
            Some(at) if self.mesh.seconds < at + process.boot_s + 3 => InstanceState::Trying,
            Some(_) => InstanceState::Current,
            None if !self.mesh.machines[process.node].report.has_applied => InstanceState::Behind,
            None if is_first || self.mesh.rollout().canaries().is_empty() => {
                InstanceState::Waiting("another instance restarts".into())
            }
            None => InstanceState::Behind,
        }
    }

    fn harm(&self, process: &Process) -> Harm {
        let now = self.mesh.seconds;
        match process.restarted_s.map(|at| at + process.boot_s) {
            Some(up) if now < up => Harm::Unhealthy,
            // Its holder would report an instance that never becomes healthy.
            Some(up) if self.new == Harm::Unhealthy && now < up + 5 => Harm::None,
            Some(_) => self.new,
            None if now >= self.onset_s => self.old,
            None => Harm::None,
        }
    }

    /// One second of calls, as both of their hops count them.
    fn serve(&mut self) {
        for machine in &mut self.mesh.machines {
            machine.calls = Interval::default();
            machine.report.instances.clear();
            machine.report.ejected.clear();
        }
        let total = self.processes.len() as u32;
        let healthy = (0..self.processes.len())
            .filter(|it| self.serve_at(*it))
            .count() as u32;
        let caller = &mut self.mesh.machines[self.caller];
        let endpoints = Endpoints { healthy, total };
        caller.report.clusters = [("default/service:api".into(), endpoints)].into();
        if healthy == 0 {
            let (mut server, mut failing) = (Server::default(), self.calls.old);
            failing.errors = 1.0;
            server.receive(&self.calls, failing, RATE, 0, &mut self.random);
            server.count(1, &mut caller.calls);
        }
    }

    /// Returns whether the instance takes calls.
    fn serve_at(&mut self, index: usize) -> bool {
        let (state, harm) = (self.state(index), self.harm(&self.processes[index]));
        let (process, now) = (&mut self.processes[index], self.mesh.seconds);
        let mut behavior = self.calls.old;
        match harm {
            Harm::None => {}
            Harm::Errors => behavior.errors = 1.0,
            Harm::Slow => behavior.delay_ms = 900.0,
            Harm::Hangs => behavior.hang_s = 1000,
            Harm::Ejected | Harm::Unhealthy => behavior.is_lost = true,
        }
        let (mut first_hop, mut served) = (Interval::default(), Interval::default());
        process
            .server
            .receive(&self.calls, behavior, RATE, now, &mut self.random);
        process.server.count(now + 1, &mut first_hop);
        let call = Flow::at(Series::Call {
            caller: "edge".into(),
            service: "api".into(),
        });
        let caller = &mut self.mesh.machines[self.caller];
        for (flow, mut counts) in first_hop.flows {
            served.count(&call, &counts);
            if self.routes == Routes::BrokenToService && caller.report.has_applied {
                counts.errors = counts.requests;
            }
            caller.calls.count(&flow, &counts);
        }
        if harm == Harm::Ejected {
            caller.report.ejected.push(Ejection {
                service: "api".into(),
                registration: index.to_string(),
            });
        }
        let host = &mut self.mesh.machines[process.node];
        for mut counts in served.flows.values().copied() {
            counts.waiting = 0;
            host.calls.count(&call, &counts);
        }
        host.report
            .served
            .get_or_insert_default()
            .insert(index.to_string(), served);
        host.report.instances.push(Instance {
            service: "api".into(),
            id: index.to_string(),
            state,
            is_healthy: harm != Harm::Unhealthy,
            registration: Some(index.to_string()),
            was_killed: false,
        });
        !behavior.is_lost
    }

    /// Restarts one instance at a time until the roll-out ends, and returns how many it has restarted.
    fn run(&mut self) -> usize {
        while matches!(self.mesh.rollout().state, State::Preparing | State::Baking) {
            assert!(self.mesh.seconds < 600, "{}", self.mesh.rollout().summary());
            let states = Vec::from_iter((0..self.processes.len()).map(|it| self.state(it)));
            let next = states
                .iter()
                .position(|it| matches!(it, InstanceState::Waiting(_)));
            if let Some(next) = next.filter(|_| !states.contains(&InstanceState::Trying)) {
                self.processes[next].restarted_s = Some(self.mesh.seconds);
                self.processes[next].server = Server::default();
            }
            self.serve();
            self.mesh.tick();
        }
        self.processes
            .iter()
            .filter(|it| it.restarted_s.is_some())
            .count()
    }
}

/// The verdict depends on the change alone, and bad Settings reach only one instance.
fn check(old: Harm, new: Harm, routes: Routes) {
    for seed in crate::seeds() {
        let mut world = World::draw(seed, old, new, routes);
        let restarted = world.run();
        let rollout = world.mesh.rollout();
        let holds = match (new, routes) {
            (Harm::None, Routes::Unchanged | Routes::Harmless) => rollout.state == State::Completed,
            (Harm::None, _) => rollout.state == State::Reverted && rollout.reason.contains("route"),
            _ => rollout.state == State::Reverted && restarted == 1,
        };
        let summary = rollout.summary();
        assert!(
            holds,
            "seed {seed}, old {old:?}, new {new:?}, {routes:?}, {restarted} restarted: {summary}"
        );
    }
}

#[test]
fn failures_of_the_old_version_never_revert_settings() {
    for old in HARMS {
        check(old, Harm::None, Routes::Unchanged);
        check(old, Harm::None, Routes::Harmless);
    }
}

#[test]
fn failures_of_the_new_version_revert_settings_at_the_first_instance() {
    for new in HARMS {
        check(Harm::None, new, Routes::Unchanged);
        check(Harm::Errors, new, Routes::Unchanged);
    }
}

#[test]
fn routes_that_change_with_settings_are_judged() {
    check(Harm::None, Harm::None, Routes::BrokenToService);
    for old in [Harm::None, Harm::Errors] {
        check(old, Harm::None, Routes::BrokenElsewhere);
    }
}
