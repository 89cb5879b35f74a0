//! The fuzz target for discovery requests, run from `fuzz/`.
//!
//! A target panics when its property does not hold. Not part of the product.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use xds_resources::{Reference, Resource, ResourceType, Resources};

use crate::discovery::{DeltaDiscoveryRequest, DiscoveryRequest};
use crate::session::Session;
use crate::snapshot::Snapshot;
use crate::wire::{WireRequest, client_info};

type Feed = fn(&[u8]);

/// The fuzz targets, by name.
pub const TARGETS: &[(&str, Feed)] = &[("xds_requests", requests)];

fn requests(bytes: &[u8]) {
    run::<DiscoveryRequest>(bytes);
    run::<DeltaDiscoveryRequest>(bytes);
}

/// Each step is a control byte and a length-delimited request. The control byte selects the
/// snapshot and the time that passes. After any step the session falls silent, and no response
/// names a resource twice.
fn run<R: WireRequest>(mut bytes: &[u8]) {
    let mut now = Instant::now();
    let mut snapshot = Arc::new(resources(0));
    let mut session = Session::new(R::PROTOCOL, snapshot.clone(), now);
    while let Some((&control, rest)) = bytes.split_first() {
        bytes = rest;
        let Ok(request) = R::decode_length_delimited(&mut bytes) else {
            return;
        };
        if let Ok(info) = client_info(request.node()) {
            assert!(!(info.id + &info.version).contains(char::is_control));
        }
        now += Duration::from_secs((control >> 3).into());
        snapshot = Arc::new(resources(control & 7).after(&snapshot));
        session.update(snapshot.clone());
        if (request.into_request()).is_some_and(|it| session.receive(it, now).is_err()) {
            return;
        }
        for count in 0.. {
            assert!(count < 64, "the session does not stop sending");
            let Ok(Some(response)) = session.poll(now) else {
                break;
            };
            let sent = response.resources.iter().map(|it| &it.name);
            let names: Vec<_> = sent.chain(&response.removed).collect();
            assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
            R::response(&response);
        }
        for nack in session.progress().nacks {
            assert!(!nack.message.contains(char::is_control));
        }
    }
}

/// One resource of each type, named `a` or `b`, which refer to each other.
fn resources(variant: u8) -> Snapshot {
    use ResourceType::{Cluster, Endpoints, Listener, Route, Secret};
    let name = if variant & 1 == 0 { "a" } else { "b" };
    let chain = [Listener, Route, Cluster, Endpoints, Secret];
    let resources = chain.iter().enumerate().map(|(index, &kind)| {
        let next = chain.get(index + 1).filter(|_| kind != Endpoints);
        let references = next.map(|&kind| Reference {
            kind,
            name: name.into(),
        });
        Resource::new(kind, name, Bytes::from(vec![variant]), references)
    });
    Snapshot::new(Resources::from_iter(resources), variant.into())
}

#[test]
fn fuzz_seeds_still_pass() {
    testkit::replay_seeds(TARGETS);
}
