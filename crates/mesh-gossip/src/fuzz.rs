//! What must hold for whatever gossip arrives: targets of `fuzz/`.
//!
//! Owns these claims; a claim that does not hold panics. Not part of the product.

use std::time::Instant;

use mesh_health::Report;
use tokio::net::UdpSocket;

use crate::crypto::datagram::{BootId, Nonce, seal};
use crate::crypto::keys::KeyRing;
use crate::metadata::NodeMetadata;
use crate::metrics::GossipMetrics;
use crate::transport::fragment::{MESSAGE_MAX, split};
use crate::transport::socket::{Link, SealedSocket};

type Target = fn(&[u8]);

/// By name.
pub const TARGETS: &[(&str, Target)] = &[
    ("gossip_datagrams", datagrams),
    ("gossip_facts", metadata),
    ("health_report", report),
];

/// The first byte says whether the rest is a datagram as it is, a piece in a good seal, or a message that
/// is cut and sealed as ours are.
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
        // Several pieces, which may belong together.
        1 => (1..)
            .zip(rest.split(|byte| *byte == b'|'))
            .map(|(counter, piece)| sealed(counter, &[piece]))
            .collect(),
        _ => (1..)
            .zip(split(1, &rest[..rest.len().min(MESSAGE_MAX)]))
            .map(|(counter, (header, piece))| sealed(counter, &[&header, piece]))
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
        let mut socket = SealedSocket::new(link);
        for datagram in arriving {
            socket.inject(&datagram, from, Instant::now());
        }
    });
}

/// Identity and state of a node, a line each.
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
        let again = NodeMetadata::decode(&identity, Some(&state)).expect("it was written so");
        assert_eq!(
            again.encode().expect("it fitted"),
            metadata.encode().expect("it fitted")
        );
    }
}

/// What a prober reports.
fn report(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(report) = Report::decode(&text) {
        assert_eq!(Report::decode(&report.encode()), Ok(report));
    }
}

#[cfg(test)]
#[path = "../../../fuzz/replay.rs"]
mod replay;

#[test]
fn what_was_found_stays_mended() {
    replay::replay(TARGETS);
}
