//! The simulated mesh: its events, its servers, and the rules that span machines.

use std::collections::BTreeSet;
use std::time::Instant;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use service_settings::member::RestartRequest;
use service_settings::permit::{Call, Permit, Surveyed};

use crate::application::{Application, Effect, Version, pick};
use crate::host::{Host, World};

#[derive(Debug, Clone, Copy)]
enum Event {
    Change(Effect),
    /// A change of the Secret's value.
    Rotate(Effect),
    Rollback,
    Reboot,
    /// The service manager restarts `skein run`.
    Deploy,
    /// `skein restart`.
    Restart {
        is_broken: bool,
    },
    ToggleQuorum,
    ToggleSickness,
    FailNextStart,
    CrashingRequest,
    RestartDependency,
}

/// How long a dependency takes to restart.
const OUTAGE_SECONDS: u64 = 10;
/// How many outside causes a fault counts as that stays until it is removed.
const LASTING: u32 = 3;

const EVENTS: &[Event] = &[
    Event::Change(Effect::None),
    Event::Change(Effect::None),
    Event::Change(Effect::ExitsAfter(0)),
    Event::Change(Effect::ExitsAfter(75)),
    Event::Change(Effect::NeverListens),
    Event::Change(Effect::BreaksStart),
    Event::Rotate(Effect::None),
    Event::Rotate(Effect::BreaksStart),
    Event::Rollback,
    Event::Rollback,
    Event::Reboot,
    Event::Deploy,
    Event::Restart { is_broken: false },
    Event::Restart { is_broken: true },
    Event::ToggleQuorum,
    Event::ToggleSickness,
    Event::FailNextStart,
    Event::CrashingRequest,
    Event::CrashingRequest,
    Event::RestartDependency,
];

struct Mesh {
    world: World,
    hosts: Vec<Host>,
    permit: Permit,
    has_quorum: bool,
}

/// Returns the rules that were broken.
pub(crate) fn run(seed: u64, is_verbose: bool) -> BTreeSet<&'static str> {
    let rng = &mut StdRng::seed_from_u64(seed);
    let mut mesh = Mesh {
        world: World {
            application: Application::draw(rng),
            versions: Vec::new(),
            applied: Vec::new(),
            finished: Vec::new(),
            outage_ends_at: 0,
            revision: 0,
            origin: Instant::now(),
            time: 0,
            broken: BTreeSet::new(),
            is_verbose,
        },
        hosts: (0..rng.random_range(1..=3)).map(Host::new).collect(),
        permit: Permit::default(),
        has_quorum: true,
    };
    mesh.world.log(format_args!("{:?}", mesh.world.application));
    mesh.apply(Event::Change(Effect::None), 0);
    mesh.wait(30);
    for _ in 0..12 {
        mesh.apply(pick(rng, EVENTS), rng.random_range(0..mesh.hosts.len()));
        mesh.wait(pick(rng, &[1, 1, 4, 4, 12, 12, 40, 40, 40, 130, 130, 650]));
    }
    mesh.repair();
    mesh.world.broken
}

impl Mesh {
    fn apply(&mut self, event: Event, index: usize) {
        let (world, host) = (&mut self.world, &mut self.hosts[index]);
        match event {
            Event::Change(_) | Event::Rotate(_) | Event::Rollback => return self.change(event),
            Event::Reboot => host.reboot(world),
            Event::Deploy => host.end_holder(world),
            Event::Restart { is_broken } => {
                let Some(restarts) = host
                    .holder
                    .as_ref()
                    .and_then(|it| it.machine.state().restarts)
                else {
                    return;
                };
                host.link += 1;
                if is_broken {
                    host.broken_releases.insert(host.link);
                    host.disturbances += LASTING;
                }
                // `skein restart` may try a failed version again.
                host.crashes = 0;
                let request = RestartRequest {
                    restarts,
                    ..RestartRequest::default()
                };
                assert_eq!(
                    host.group
                        .request_restart(&format!("pid {}", host.pid), request, world.now()),
                    Ok(())
                );
            }
            Event::ToggleQuorum => self.has_quorum ^= true,
            Event::ToggleSickness => {
                host.is_sick ^= true;
                host.disturbances += LASTING;
            }
            Event::FailNextStart => {
                host.fails_next_start = true;
                host.disturbances += 1;
            }
            Event::CrashingRequest => host.disturb(world),
            Event::RestartDependency => {
                world.outage_ends_at = world.time + OUTAGE_SECONDS;
                self.hosts.iter_mut().for_each(|it| it.disturb(world));
            }
        }
        world.log(format_args!("{event:?} on n{index}"));
    }

    fn change(&mut self, event: Event) {
        let world = &mut self.world;
        // A node recognizes a rollback only to a version that it has seen.
        if !self.has_quorum || self.hosts.iter().any(|it| it.boots_at > world.time) {
            return;
        }
        match event {
            Event::Change(effect) | Event::Rotate(effect) => {
                let (number, last) = (world.versions.len(), world.applied.last());
                let kept = last.filter(|_| matches!(event, Event::Change(_)));
                let version = Version {
                    number,
                    effect,
                    password: kept.map_or(number as u8, |it| it.password),
                };
                world.versions.push(version);
                world.applied.push(version);
            }
            _ if world.applied.len() > 1 => {
                let undone = world.applied.pop();
                world.finished.retain(|it| Some(*it) != undone);
            }
            _ => return,
        }
        world.revision += 1;
        world.log(format_args!("{event:?}; {:?} is wanted", world.wanted()));
        for host in &mut self.hosts {
            host.crashes = 0;
            if matches!(event, Event::Change(_) | Event::Rotate(_)) && host.is_undisturbed(world) {
                host.disturbances = 0;
            }
        }
    }

    /// Removes every fault, and applies a good version.
    fn repair(&mut self) {
        self.has_quorum = true;
        for host in &mut self.hosts {
            (host.is_sick, host.fails_next_start) = (false, false);
            host.broken_releases.clear();
        }
        self.wait(15);
        self.apply(Event::Change(Effect::None), 0);
        let is_reached = (0..900).any(|_| {
            self.wait(1);
            self.hosts.iter().all(|it| it.is_current(&self.world))
        });
        self.world
            .require(is_reached, "a fix reaches every instance");
    }

    fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.world.time += 1;
            for index in 0..self.hosts.len() {
                if self.hosts[index].boots_at <= self.world.time {
                    self.step(index);
                }
            }
            let wanted = self.world.wanted();
            let is_done = self.hosts.iter().all(|it| it.is_current(&self.world));
            if is_done && !self.world.finished.contains(&wanted) {
                self.world.log(format_args!("{wanted:?} has finished"));
                self.world.finished.push(wanted);
            }
        }
    }

    fn step(&mut self, index: usize) {
        if self.has_quorum {
            self.coordinate(index);
        }
        if self.hosts[index].step(&mut self.world) {
            let others = self
                .instances()
                .filter(|it| it.name != self.hosts[index].name);
            let health = Vec::from_iter(others.map(|it| it.is_healthy(&self.world)));
            let rule = "the last healthy instance is not stopped while another is unhealthy";
            self.world
                .require(health.is_empty() || health.contains(&true), rule);
        }
    }

    /// The hosts that have a holder, or whose registration has outlasted a reboot.
    fn instances(&self) -> impl Iterator<Item = &Host> {
        let is_registered =
            |it: &Host| self.world.application.has_port && it.boots_at > self.world.time;
        self.hosts
            .iter()
            .filter(move |it| it.holder.is_some() || is_registered(it))
    }

    fn coordinate(&mut self, index: usize) {
        let survey = Vec::from_iter(self.instances().map(|it| Surveyed {
            node: it.name.clone(),
            id: format!("pid {}", it.pid),
            has_port: self.world.application.has_port,
            is_healthy: it.is_healthy(&self.world),
        }));
        let (host, now) = (&mut self.hosts[index], self.world.now());
        if host.group.members.is_empty() {
            return;
        }
        let request = host.group.request(now);
        let call = Call {
            node: &host.name,
            request: &request,
            survey: &survey,
            now_ms: self.world.time * 1000,
        };
        self.permit.expire(call.now_ms);
        let response = self.permit.decide(&call);
        host.group.accept(&request, &response, now);
    }
}
