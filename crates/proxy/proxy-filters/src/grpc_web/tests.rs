//! Tests of the media types and of both bodies.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::fuzz::{bodies, decode, encode};
use super::media_type::{Format, MediaType};

const OK_TRAILERS: &[u8] = b"\x80\0\0\0\x0fgrpc-status:0\r\n";

fn random_frames(random: &mut StdRng) -> Vec<Vec<u8>> {
    let count = random.random_range(1..5);
    let frame = |_| {
        let length = random.random_range(0..600_u32) >> random.random_range(0..10_u32);
        let mut frame = vec![random.random_range(0..=1_u8)];
        frame.extend(length.to_be_bytes());
        frame.extend((0..length).map(|_| random.random::<u8>()));
        frame
    };
    (0..count).map(frame).collect()
}

#[test]
fn frames_survive_any_split_and_are_padded_one_by_one() {
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..300 {
        let (mut frames, size) = (random_frames(&mut random), random.random_range(1..40));
        let body = frames.concat();
        frames.push(OK_TRAILERS.to_vec());
        let text = String::from_iter(frames.iter().map(|it| BASE64_STANDARD.encode(it)));
        assert_eq!(encode(Format::Binary, &body, size), Some(frames.concat()));
        assert_eq!(encode(Format::Text, &body, size).unwrap(), text.as_bytes());
        assert_eq!(decode(text.as_bytes(), size), Some(frames.concat()));
        let truncated = &body[..body.len() - random.random_range(1..5)];
        assert_eq!(encode(Format::Binary, truncated, size), None);
    }
}

#[test]
fn mutated_bodies_pass_the_fuzz_target() {
    let mut random = StdRng::seed_from_u64(2);
    for _ in 0..200 {
        let binary = random_frames(&mut random).concat();
        for mut body in [BASE64_STANDARD.encode(&binary).into_bytes(), binary] {
            let index = random.random_range(0..body.len());
            body[index] = b"=\n\0A\xff"[random.random_range(0..5)];
            body.insert(0, random.random());
            bodies(&body);
        }
    }
}

#[test]
fn text_may_have_line_breaks_and_must_be_complete() {
    assert_eq!(decode(b"YW\r\nJjZA==\n", 3).unwrap(), b"abcd");
    for invalid in ["YWJ", "YW!j", "Y===", "====", "YW=j"] {
        assert_eq!(decode(invalid.as_bytes(), 3), None, "{invalid}");
    }
}

#[test]
fn a_translated_media_type_keeps_its_codec() {
    for (received, format, expected) in [
        ("grpc-web+proto", Format::Native, "grpc"),
        ("GRPC-Web-Text ; charset=UTF-8", Format::Native, "grpc"),
        ("grpc-web+json", Format::Native, "grpc+json"),
        ("grpc", Format::Text, "grpc-web-text+proto"),
        ("grpc+json", Format::Binary, "grpc-web+json"),
    ] {
        let received = format!("application/{received}");
        let parsed = MediaType::parse(received.as_bytes()).unwrap();
        assert_eq!(parsed.to_header(format), format!("application/{expected}"));
    }
    assert!(MediaType::parse(b"application/grpc-webby").is_none());
}
