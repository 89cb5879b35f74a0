//! Fuzz targets for QPACK, request streams and unidirectional streams, run by `fuzz/`.
//!
//! The result must not depend on how the input is split into packets.

use bytes::Bytes;
use http2_proto::{Config, FieldWriter, Section};
use quinn_proto::{Dir, Side, StreamId};

use crate::control::ControlStreams;
use crate::error::Violation;
use crate::inbound::Inbound;

type FuzzFn = fn(&[u8]);

/// The fuzz targets, by name.
pub const TARGETS: &[(&str, FuzzFn)] = &[
    ("qpack", check_section),
    ("http3_request", |input| {
        assert_eq!(read_request(input, 1), read_request(input, usize::MAX));
    }),
    ("http3_control", |input| {
        assert_eq!(read_control(input, 1), read_control(input, usize::MAX));
    }),
];

/// Small, so that short inputs reach the limits.
const CONFIG: Config = Config {
    streams_max: 1,
    stream_window: 0,
    stream_window_max: 0,
    connection_window: 0,
    head_bytes_max: 100,
    floods: http2_proto::FloodLimits::PROXY,
};

/// The fields of a valid section survive encoding.
fn check_section(input: &[u8]) {
    let decode = |bytes: &[u8]| {
        Section::from_qpack(bytes, &CONFIG)?
            .into_trailers(usize::MAX)
            .ok()
    };
    if let Some(mut fields) = decode(input) {
        // The writer splits long cookies.
        fields.remove(http::header::COOKIE);
        let mut encoded = Vec::new();
        FieldWriter::qpack(&mut encoded).forward_all(&fields);
        assert_eq!(decode(&encoded), Some(fields));
    }
}

fn read_request(input: &[u8], packet_bytes: usize) -> Result<String, Violation> {
    let (mut inbound, mut body) = (Inbound::default(), Vec::new());
    let mut packets = input.chunks(packet_bytes);
    while !inbound.is_ended() {
        if inbound.parse(&CONFIG)? {
            match packets.next() {
                Some(packet) => inbound.frames.input = Bytes::copy_from_slice(packet),
                None => inbound.has_fin = true,
            }
        }
        assert!(inbound.frames.buffered() <= CONFIG.list_bytes_max());
        body.extend_from_slice(&inbound.data.take().unwrap_or_default());
    }
    let request = inbound.request.expect("a complete request has a head");
    assert!(
        request
            .content_length
            .is_none_or(|it| it == body.len() as u64)
    );
    Ok(format!("{request:?} {body:?} {:?}", inbound.trailers))
}

fn read_control(input: &[u8], packet_bytes: usize) -> Result<(), Violation> {
    let (mut streams, id) = (
        ControlStreams::default(),
        StreamId::new(Side::Client, Dir::Uni, 0),
    );
    for packet in input.chunks(packet_bytes) {
        if !streams.receive(id, Bytes::copy_from_slice(packet))? {
            break;
        }
    }
    streams.close(id)
}

#[test]
fn replays_the_fuzz_corpus() {
    testkit::replay_seeds(TARGETS);
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn survives_any_change_of_a_valid_stream(changes: [(u8, u8); 3]) {
        let section = b"\0\0\xdd\x7f\x45\x01a\x23x-a\x81\x1f";
        let request = b"\x01\x0b\0\0\xd4\xd7\xc1\x50\x01a\x54\x012\0\x02hi\x01\x03\0\0\xdd";
        let control = b"\0\x04\x03\x06\x44\0\x21\x01x\x07\x01\0";
        for ((_, check), seed) in TARGETS.iter().zip([&section[..], request, control]) {
            let mut input = seed.to_vec();
            for (at, byte) in changes {
                input[usize::from(at) % seed.len()] = byte;
                check(&input);
            }
        }
    }
}
