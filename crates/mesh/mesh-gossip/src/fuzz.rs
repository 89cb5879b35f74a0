//! Fuzz targets for gossip input, run from `fuzz/`. A violated invariant panics.

use std::time::Instant;

use mesh_health::Report;
use tokio::net::UdpSocket;

use crate::cell::CellId;
use crate::crypto::datagram::{BootId, Nonce, seal};
use crate::crypto::keys::KeyRing;
use crate::metadata::NodeMetadata;
use crate::metrics::GossipMetrics;
use crate::transport::fragment::{MESSAGE_MAX, split};
use crate::transport::socket::{Link, SealedSocket};

type Target = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Target)] = &[
    ("gossip_datagrams", datagrams),
    ("gossip_facts", metadata),
    ("health_report", report),
];

/// The first byte selects whether the rest is a raw datagram, validly sealed fragments, or a
/// message that is fragmented and sealed normally.
fn datagrams(bytes: &[u8]) {
    let Some((&form, rest)) = bytes.split_first() else {
        return;
    };
    let ring = KeyRing::development();
    let mut datagram = Vec::new();
    let mut sealed = |counter: u64, parts: &[&[u8]]| {
        let boot = BootId([7; 16]);
        seal(
            ring.primary(),
            Nonce { boot, counter },
            parts,
            &mut datagram,
        );
        datagram.clone()
    };
    let arriving: Vec<Vec<u8>> = match form % 4 {
        0 => vec![rest.to_vec()],
        // Several fragments, which may belong to one message.
        1 => (1..)
            .zip(rest.split(|byte| *byte == b'|'))
            .map(|(counter, fragment)| sealed(counter, &[fragment]))
            .collect(),
        _ => (1..)
            .zip(split(1, &rest[..rest.len().min(MESSAGE_MAX)]))
            .map(|(counter, (header, fragment))| sealed(counter, &[&header, fragment]))
            .collect(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let from = socket.local_addr().expect("it is bound");
        let (link, _rejected) = Link::new(socket, KeyRing::development(), GossipMetrics::default());
        let mut socket = SealedSocket::new(link, CellId::SERVERS);
        for datagram in arriving {
            socket.inject(&datagram, from, Instant::now());
        }
    });
}

/// The input is a node's identity and state, one per line.
fn metadata(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    let (identity, state) = match text.split_once('\n') {
        Some((identity, state)) => (identity, Some(state)),
        None => (text, None),
    };
    let Ok(metadata) = NodeMetadata::decode(identity, state) else {
        return;
    };
    if let Ok([(_, identity), (_, state)]) = metadata.encode() {
        let again =
            NodeMetadata::decode(&identity, Some(&state)).expect("encoded metadata decodes");
        assert_eq!(
            again.encode().expect("the metadata fits"),
            metadata.encode().expect("the metadata fits")
        );
    }
}

/// The input is a health report.
fn report(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(report) = Report::decode(&text) {
        assert_eq!(Report::decode(&report.encode()), Ok(report));
    }
}

#[test]
fn saved_fuzz_inputs_pass() {
    testkit::replay_seeds(TARGETS);
}
