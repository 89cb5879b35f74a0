//! Tests of which registrations instances serve while the store is down.

use std::io;

use futures_util::future::BoxFuture;
use proxy_config::Address;
use proxy_config::compiled::{InstanceDetails, ResourceName, sole_offer};
use proxy_server::health_check::LastCheck;
use proxy_server::{InstanceSocket, SocketSource};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch;

use super::*;
use crate::instances::{InstanceState, Workload};
use crate::permission::LocalUser;

#[derive(Debug)]
struct NoSockets;

impl SocketSource for NoSockets {
    fn socket(&self, _: u16) -> BoxFuture<'_, io::Result<InstanceSocket>> {
        Box::pin(std::future::pending())
    }
}

fn node() -> NodeName {
    "n1".parse().unwrap()
}

/// Each variant from 1 to 4 differs from variant 0 in one respect. The weight records the variant.
fn spec(variant: u32, session: &str) -> InstanceSpec {
    let service = ResourceName {
        namespace: "default".into(),
        name: "api".into(),
    };
    let mut spec = InstanceSpec::new(service, "127.0.0.1:80".parse().unwrap(), LocalUser::root());
    spec.weight = variant;
    spec.workload = Some(Workload {
        id: session.into(),
        sockets: Arc::new(NoSockets),
    });
    match variant {
        1 => spec.user.uid = 1000,
        2 => spec.name = Some("given".into()),
        3 => spec.labels = [("version".to_owned(), "2".to_owned())].into(),
        4 => spec.declared_ports = vec![sole_offer(&"127.0.0.1:81".parse().unwrap())],
        _ => {}
    }
    spec
}

fn start(mut spec: InstanceSpec, entries: &mut Entries, listed: &[Arc<Instance>]) -> Arc<str> {
    let id = assign(&mut spec, &node(), entries, listed).unwrap();
    let entry = Entry {
        last_check: LastCheck::default(),
        spec,
        phase: Phase::Healthy,
        state: watch::Sender::new(InstanceState::Starting),
        endpoints: Vec::new(),
        claims: Vec::new(),
        is_static: false,
        id: id.clone(),
        inherited: None,
        is_displaced: false,
    };
    assert!(entries.insert(id.clone(), entry).is_none());
    id
}

fn registration(address: Address) -> Arc<Instance> {
    Arc::new(Instance {
        id: instance_id(&node(), &address),
        node: node(),
        via: "10.0.0.1:7948".parse().unwrap(),
        address,
        details: InstanceDetails::default(),
    })
}

#[test]
fn healthy_instances_serve_the_registrations_of_their_equals_and_no_others() {
    for seed in 0..100 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut entries, mut listed) = (Entries::new(), Vec::new());
        let mut variants = Vec::<u32>::new();
        for step in 0..60 {
            let chosen = entries.keys().choose(&mut rng).cloned();
            match (rng.random_range(0..10), chosen) {
                (0, _) => {
                    let specs = || entries.values().map(|it| &it.spec);
                    listed = specs()
                        .map(|it| registration(it.registered_address()))
                        .collect();
                    variants = specs().map(|it| it.weight).collect();
                }
                (1..=3, Some(id)) => drop(entries.remove(&id)),
                (4, Some(id)) => entries.get_mut(&id).unwrap().phase = Phase::Unhealthy,
                (5, Some(id)) => entries.get_mut(&id).unwrap().phase = Phase::Healthy,
                _ => {
                    let variant = rng.random_range(0..10_u32).saturating_sub(5);
                    start(spec(variant, &step.to_string()), &mut entries, &listed);
                }
            }
            let ids = Vec::from_iter(entries.keys().cloned());
            for id in ids.iter().chain(&ids) {
                inherit(id, &mut entries, &listed);
            }
            for variant in 0..5 {
                let equal = || listed.iter().zip(&variants).filter(|it| *it.1 == variant);
                let holders = Vec::from_iter(equal().filter_map(|it| holder(&entries, &it.0.id)));
                assert!(
                    holders.iter().all(|it| it.spec.weight == variant),
                    "seed {seed}"
                );
                let works = |it: &Entry| it.spec.weight == variant && it.phase == Phase::Healthy;
                let is_possible = equal().next().is_some() && entries.values().any(works);
                assert_eq!(holders.into_iter().any(works), is_possible, "seed {seed}");
            }
            let unnamed = || entries.values().filter(|it| it.spec.name.is_none());
            let distinct = BTreeSet::from_iter(unnamed().map(|it| &it.spec.numbered_name));
            assert_eq!(distinct.len(), unnamed().count(), "seed {seed}");
        }
    }
}
