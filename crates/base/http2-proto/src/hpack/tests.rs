//! Tests of integers, the Huffman code and the dynamic tables. `crate::tests` compares them with
//! another implementation.

use http::HeaderValue;
use proptest::collection::vec;
use proptest::prelude::*;

use super::{Decoder, Encoder, huffman, integer};
use crate::fuzz::decode;
use crate::tests::seeded;

fn encode(encoder: &mut Encoder, fields: &[(&str, &str)]) -> Vec<u8> {
    let mut block = Vec::new();
    let mut out = encoder.start_block(&mut block);
    for (name, value) in fields {
        match *name {
            ":path" => out.add_pseudo(":path", value),
            _ => out.add(name, value.as_bytes()),
        }
    }
    block
}

#[test]
fn huffman_padding_is_less_than_a_byte_of_ones() {
    let decoded = |input: &[u8]| {
        let mut out = Vec::new();
        huffman::decode(input, &mut out).map(|_| out)
    };
    // The code of `a` is 00011.
    assert_eq!(decoded(&[0b0001_1111]).unwrap(), b"a");
    assert_eq!(decoded(&[]).unwrap(), b"");
    assert_eq!(decoded(&[0b0001_1110]), None);
    assert_eq!(decoded(&[0b0001_1111, 0xff]), None);
    assert_eq!(decoded(&[0xff; 4]), None, "the end-of-string symbol");
}

#[test]
fn no_control_character_passes_for_printable() {
    for byte in (0..=u8::MAX).filter(u8::is_ascii_control) {
        let mut encoded = Vec::new();
        huffman::encode(&[b'a', byte, b'a'], &mut encoded);
        assert_eq!(huffman::decode(&encoded, &mut Vec::new()), Some(false));
    }
}

#[test]
fn an_endless_integer_is_refused() {
    assert_eq!(integer::decode(&mut &[0xff; 20][..], 7), None);
    assert_eq!(integer::decode(&mut &[0xff, 0x80][..], 7), None);
}

#[test]
fn unique_values_do_not_evict_repeated_ones() {
    let mut encoder = Encoder::default();
    let repeated = [("content-type", "application/grpc"), ("x-tenant", "blue")];
    encode(&mut encoder, &repeated);
    encode(&mut encoder, &repeated);
    for id in 0..1000 {
        encode(&mut encoder, &[("x-request-id", &format!("{id:036}"))]);
    }
    assert_eq!(encode(&mut encoder, &repeated).len(), 2);
}

#[test]
fn a_long_value_is_huffman_coded_if_that_is_shorter() {
    for (value, bytes_max) in [("Ab1+".repeat(2_150), 8_192), ("{".repeat(8_600), 8_610)] {
        let block = encode(&mut Encoder::default(), &[("cookie", &value)]);
        assert!(block.len() < bytes_max, "{}", block.len());
        let expected = vec![("cookie".into(), value.into())];
        assert_eq!(decode(&mut Decoder::default(), &block), Some(expected));
    }
}

#[test]
fn credentials_are_never_indexed() {
    let mut encoder = Encoder::default();
    for field in [
        ("authorization", "a"),
        ("cookie", "a=b"),
        (":path", "/?key=a"),
    ] {
        for _ in 0..3 {
            assert_eq!(encode(&mut encoder, &[field])[0] >> 4, 1, "{field:?}");
        }
    }
}

#[test]
fn a_never_indexed_field_is_forwarded_as_one() {
    let block = b"\x10\x01a\x01b";
    let mut section = crate::Section::default();
    let limits = crate::fuzz::CONFIG.request_limits();
    section
        .decode(&mut Decoder::default(), block, limits)
        .unwrap();
    let (mut encoder, mut forwarded) = (Encoder::default(), Vec::new());
    encoder
        .start_block(&mut forwarded)
        .forward_all(&section.into_trailers(100).unwrap());
    assert_eq!(forwarded, block);
}

#[test]
fn the_tables_stay_in_step_when_entry_numbers_wrap_around() {
    let (mut encoder, mut decoder) = (Encoder::default(), Decoder::default());
    for round in 0..3000 {
        let (name, value) = (format!("n{}", round % 300), (round / 2).to_string());
        let rare = if round % 171 < 2 { "vary" } else { "age" };
        let fields = [(&*name, "v"), ("etag", &*value), (rare, "v")];
        let expected = fields.map(|(name, value)| (name.into(), value.into()));
        assert_eq!(
            decode(&mut decoder, &encode(&mut encoder, &fields)).unwrap(),
            expected
        );
    }
}

proptest! {
    #![proptest_config(seeded(128))]

    #[test]
    fn integers_round_trip(value in 0_usize..1 << 28, shift in 0_usize..28, bits in 4_u32..8) {
        let (value, mut bytes) = (value >> shift, Vec::new());
        integer::encode(&mut bytes, u8::MAX << bits, bits, value);
        let input = &mut &bytes[..];
        prop_assert_eq!(integer::decode(input, bits), Some(value));
        prop_assert!(input.is_empty());
    }

    #[test]
    fn huffman_strings_round_trip(input in vec(any::<u8>(), 0..200)) {
        let (mut encoded, mut decoded) = (Vec::new(), Vec::new());
        huffman::encode(&input, &mut encoded);
        prop_assert_eq!(encoded.len(), huffman::encoded_len(&input));
        prop_assert!(huffman::decode(&encoded, &mut decoded).is_some());
        prop_assert_eq!(decoded, input);
    }

    #[test]
    fn long_cookies_are_split_into_few_fields_without_loss(sizes in vec((0_usize..6000, 0_usize..12), 1..40)) {
        let cookies: Vec<_> = sizes.iter().map(|(size, shift)| format!("a={}", "b".repeat(size >> shift))).collect();
        let (joined, mut block) = (cookies.join("; "), Vec::new());
        Encoder::default().start_block(&mut block).forward(&http::header::COOKIE, joined.parse::<HeaderValue>().unwrap());
        let fields = decode(&mut Decoder::default(), &block).unwrap();
        let values: Vec<_> = fields.iter().map(|(_, value)| str::from_utf8(value).unwrap()).collect();
        prop_assert!(values.iter().all(|value| value.len() <= 4000 || !value.contains(';')));
        prop_assert!(values.len() <= 1 + joined.len() / 1990);
        prop_assert_eq!(values.join("; "), joined);
    }

    /// The values have equal ends, so their hashes collide.
    #[test]
    fn the_tables_stay_in_step(
        blocks in vec((vec(0_usize..5000, 0..3), vec(("[ab]|age|te", "x{8}[yz]{0,2}x{8}|w{0,900}"), 0..8)), 1..30),
    ) {
        let (mut encoder, mut decoder) = (Encoder::default(), Decoder::default());
        for (limits, fields) in blocks {
            limits.into_iter().for_each(|bytes| encoder.limit_table(bytes));
            let texts: Vec<_> = fields.iter().map(|(name, value)| (&**name, &**value)).collect();
            let decoded = decode(&mut decoder, &encode(&mut encoder, &texts));
            let expected = fields.into_iter().map(|(name, value)| (name.into(), value.into()));
            prop_assert_eq!(decoded, Some(expected.collect()));
        }
    }
}
