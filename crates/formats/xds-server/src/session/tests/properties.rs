//! Random changes, delays and reconnects against the model Envoy.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use xds_resources::ResourceType;

use super::config::resources;
use super::envoy::Envoy;
use crate::message::{Protocol, Response};
use crate::session::Session;
use crate::snapshot::Snapshot;

const FIRST: &str = "L:0>R:0 R:0>C:0 C:0";

#[derive(Debug, Clone)]
enum Step {
    Apply(String),
    ToClient,
    ToServer,
    /// Delivers everything, then lets this many seconds pass.
    Wait(u64),
    FinishDraining,
    /// Moves to another node, which has seen the same changes.
    Reconnect,
}

/// What may go wrong in a run.
#[derive(Clone, Copy)]
struct Faults {
    invalid_clusters: bool,
    invalid_routes: bool,
    reconnects: bool,
}

const NO_FAULTS: Faults = Faults {
    invalid_clusters: false,
    invalid_routes: false,
    reconnects: false,
};

/// One or two listeners, with routes or a TCP proxy, and the clusters that they use.
fn config(faults: Faults) -> impl Strategy<Value = String> {
    let listeners = vec((0..4u8, 0..5usize, 0..5usize, 0..6u8, 0..8u8), 1..3);
    (listeners, vec((0..8u8, 0..3u8), 5), 0..2u8).prop_map(move |(listeners, clusters, secret)| {
        let mark = |value: u8, may_be_invalid: bool| match value {
            0 if may_be_invalid => "!",
            0..=4 => "x",
            _ => "y",
        };
        let cluster = |number: usize| {
            let (content, endpoints) = clusters[number];
            let tls = if content == 7 { ">S:client" } else { "" };
            let content = mark(content, faults.invalid_clusters);
            format!("C:{number}={content}{tls} E:{number}={endpoints} ")
        };
        let mut text = format!("S:client={secret} S:server={secret} ");
        for (number, (form, a, b, route, listener)) in listeners.into_iter().enumerate() {
            let [route, listener] = [route, listener].map(|it| mark(it, faults.invalid_routes));
            let name = number + 2 * usize::from(form == 2);
            text += &match form {
                3 => format!("L:{number}={listener}>C:{a},S:server "),
                _ => format!("L:{number}={listener}>R:{name} R:{name}={route}>C:{a},C:{b} "),
            };
            text += &(cluster(a) + &cluster(b));
        }
        text
    })
}

fn steps(faults: Faults) -> impl Strategy<Value = Vec<Step>> {
    let reconnect = match faults.reconnects {
        true => Step::Reconnect,
        false => Step::ToServer,
    };
    let step = prop_oneof![
        3 => config(faults).prop_map(Step::Apply),
        8 => Just(Step::ToClient),
        8 => Just(Step::ToServer),
        2 => (0..8u64).prop_map(Step::Wait),
        1 => Just(Step::FinishDraining),
        1 => Just(reconnect),
    ];
    vec(step, 0..70)
}

struct World {
    protocol: Protocol,
    now: Instant,
    snapshot: Arc<Snapshot>,
    session: Session,
    responses: VecDeque<Response>,
    envoy: Envoy,
    checks_routes: bool,
}

impl World {
    fn new(is_delta: bool, checks_routes: bool) -> Self {
        let protocol = [Protocol::StateOfTheWorld, Protocol::Delta][usize::from(is_delta)];
        let (now, snapshot) = (Instant::now(), Arc::new(Snapshot::new(resources(FIRST), 1)));
        let mut world = Self {
            protocol,
            now,
            session: Session::new(protocol, snapshot.clone(), now),
            snapshot,
            responses: VecDeque::new(),
            envoy: Envoy::new(protocol),
            checks_routes,
        };
        world.run(&Step::Wait(0));
        world
    }

    fn run(&mut self, step: &Step) {
        match step {
            Step::Apply(config) => {
                let next = Snapshot::new(resources(config), self.snapshot.revision() + 1);
                self.snapshot = Arc::new(next.after(&self.snapshot));
                self.session.update(self.snapshot.clone());
            }
            Step::ToClient => {
                if let Some(response) = self.responses.pop_front() {
                    println!("{response:?}");
                    self.envoy.receive(&response);
                }
            }
            Step::ToServer => {
                if let Some(request) = self.envoy.requests.pop_front() {
                    println!("{request:?}");
                    self.session.receive(request, self.now).unwrap();
                }
            }
            Step::Wait(seconds) => self.wait(Duration::from_secs(*seconds)),
            Step::FinishDraining => self.envoy.finish_draining(),
            Step::Reconnect => {
                self.session = Session::new(self.protocol, self.snapshot.clone(), self.now);
                self.responses.clear();
                self.envoy.reconnect();
            }
        }
        self.poll();
        if self.checks_routes {
            assert_eq!(self.envoy.missing_cluster(), None);
        }
    }

    fn poll(&mut self) {
        while let Some(response) = self.session.poll(self.now).unwrap() {
            self.responses.push_back(response);
        }
    }

    /// The session is polled only at the deadlines that it names.
    fn wait(&mut self, duration: Duration) {
        let end = self.now + duration;
        for count in 0.. {
            assert!(count < 2_000, "the exchange does not end");
            if !self.responses.is_empty() || !self.envoy.requests.is_empty() {
                self.run(&Step::ToServer);
                self.run(&Step::ToClient);
            } else if let Some(deadline) = self.session.deadline(self.now).filter(|it| *it <= end) {
                // Envoy's timeout is shorter than the server's longest wait.
                if deadline > self.now + Duration::from_secs(10) {
                    self.envoy.time_out_warming_clusters();
                }
                if self.envoy.requests.is_empty() {
                    self.now = deadline;
                    self.poll();
                }
            } else {
                break;
            }
        }
        self.now = end;
    }

    /// The client ends up with exactly the resources that it needs of a valid config.
    fn assert_converges_on(&mut self, config: String) {
        let (apply, wait) = (Step::Apply(config), Step::Wait(60));
        for step in [&apply, &wait, &Step::FinishDraining, &wait] {
            self.run(step);
        }
        for kind in ResourceType::ALL {
            let (active, wanted) = (self.envoy.active(kind), self.snapshot.resources());
            for (name, resource) in active {
                assert_eq!(Some(resource), wanted.get(kind, name));
            }
            if kind != ResourceType::Secret {
                assert_eq!(active.len(), wanted.of_type(kind).len(), "{kind}");
            }
        }
        let progress = self.session.progress();
        assert_eq!(progress.nacks, []);
        assert_eq!(progress.revision, Some(self.snapshot.revision()));
        assert!(progress.is_synced);
    }
}

fn check(faults: Faults, checks_routes: bool) {
    let mut runner = proptest::test_runner::TestRunner::new(ProptestConfig {
        rng_seed: RngSeed::Fixed(35),
        failure_persistence: None,
        ..ProptestConfig::default()
    });
    let runs = (any::<bool>(), steps(faults), config(NO_FAULTS));
    let result = runner.run(&runs, |(is_delta, steps, last)| {
        println!("--- a new run");
        let mut world = World::new(is_delta, checks_routes);
        steps.iter().for_each(|step| world.run(step));
        world.assert_converges_on(last);
        Ok(())
    });
    result.unwrap();
}

#[test]
fn no_route_lacks_its_cluster_while_the_client_rejects_resources() {
    let faults = Faults {
        invalid_clusters: true,
        invalid_routes: true,
        reconnects: false,
    };
    check(faults, true);
}

#[test]
fn no_route_lacks_its_cluster_while_the_client_changes_nodes() {
    let faults = Faults {
        invalid_clusters: false,
        invalid_routes: true,
        reconnects: true,
    };
    check(faults, true);
}

/// A client that reconnects does not reveal which version it has of a cluster that it rejects, so
/// only convergence holds here.
#[test]
fn the_client_converges_after_any_faults() {
    let faults = Faults {
        invalid_clusters: true,
        invalid_routes: true,
        reconnects: true,
    };
    check(faults, false);
}
