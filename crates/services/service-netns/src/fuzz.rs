//! Fuzz targets: no packet or label of a workload may cause a panic. Not part of the product.

use proxy_config::compiled::is_dns_label;

use crate::labels::{self, Settings};
use crate::packet::{Packet, Rejection};

type Target = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Target)] = &[("relay_packet", packet), ("container_labels", container)];

/// The first line is the container's name, and each further one a label.
fn container(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let (name, lines) = text.split_once('\n').unwrap_or_default();
    let pairs = lines.lines().filter_map(|line| line.split_once('='));
    let labels = labels::select(Some(pairs.map(|(key, value)| (key.into(), value.into()))));
    if let Ok(Settings { open, .. }) = Settings::parse(&labels, name) {
        let instance = open.instance.and_then(|it| it.name);
        let mut names = [open.service, open.namespace].into_iter().chain(instance);
        assert!(names.all(|it| is_dns_label(&it)));
    }
}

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
fn truncated_labels_cause_no_panic() {
    let seed = include_bytes!("../../../../fuzz/seeds/container_labels/instance");
    (0..=seed.len()).for_each(|length| container(&seed[..length]));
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
