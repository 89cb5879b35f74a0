//! Fuzz targets: no packet of a workload may cause a panic. Not part of the product.

use crate::packet::{Packet, Rejection};

type Target = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Target)] = &[("relay_packet", packet)];

fn packet(bytes: &[u8]) {
    let quoted = [true, false].map(|is_ipv4| Packet::prohibited_by(bytes, is_ipv4));
    for packet in quoted.into_iter().flatten().chain(Packet::parse(bytes)) {
        let again = Packet::parse(&packet.encode()).expect("an encoded packet is valid");
        assert_eq!((again.flow, again.is_syn()), (packet.flow, packet.is_syn()));
        if let Some(reset) = Packet::parse(&packet.rejection(Rejection::Refused)) {
            assert_eq!(reset.flow, packet.flow.reversed());
        }
    }
}

#[test]
fn truncated_packets_cause_no_panic() {
    for first in [0x40, 0x45, 0x4f, 0x60] {
        for protocol in [6, 17] {
            let mut bytes = [0; 90];
            bytes[0] = first;
            bytes[if first == 0x60 { 6 } else { 9 }] = protocol;
            assert!(Packet::parse(&bytes).is_some());
            (0..bytes.len()).for_each(|length| packet(&bytes[..length]));
        }
    }
}
