//! Fuzz targets: no token, certificate or trust document may cause a panic. Not part of the product.

use data_encoding::BASE32_DNSSEC;

use crate::announcement::Announcement;
use crate::certificate::Certificate;
use crate::gossip::GossipKeys;
use crate::token::Token;
use crate::trust::Trust;

type Target = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Target)] = &[
    ("join_token", token),
    ("mesh_certificate", certificate),
    ("trust_document", trust),
    ("recovery_key", crate::recovery::fuzz),
];

/// Parses the input as text, and as the contents of a token with a correct length and checksum.
fn token(bytes: &[u8]) {
    let mut framed = ((bytes.len() + 6) as u16).to_be_bytes().to_vec();
    framed.extend(bytes);
    framed.extend(crc32fast::hash(&framed).to_be_bytes());
    for word in [
        String::from_utf8_lossy(bytes).into_owned(),
        BASE32_DNSSEC.encode(&framed),
    ] {
        if let Ok(token) = format!("skein1_{word}").parse::<Token>() {
            assert_eq!(token.encode().parse(), Ok(token));
        }
    }
}

fn certificate(bytes: &[u8]) {
    if let Ok(certificate) = Certificate::from_der(bytes) {
        assert!(certificate.needs_renewal(certificate.renew_at()));
        assert_eq!(certificate.pem().parse(), Ok(certificate));
    }
}

fn trust(bytes: &[u8]) {
    if let Ok(announcement) = serde_json::from_slice::<Announcement>(bytes) {
        let keys = GossipKeys::generate();
        assert_eq!(
            Announcement::decode(&announcement.encode(&keys), &keys),
            Some(announcement)
        );
    }
    if let Ok(trust) = Trust::from_json(bytes) {
        assert_eq!(Trust::from_json(&trust.to_json()).ok(), Some(trust));
    }
}

#[test]
fn seeded_mutations_of_valid_inputs_cause_no_panic() {
    use rand::{RngExt as _, SeedableRng as _};

    let credentials = crate::testing::TestCa::new().enroll(1, crate::id::Role::Server);
    let valid = [
        [&[1; 56][..], b"\x04\x0a\0\0\x01\x09\x4b\0\x03a.b\x09\x4b"].concat(),
        pem::parse(credentials.certificate.pem())
            .unwrap()
            .into_contents(),
        credentials.trust.to_json(),
    ];
    let mut random = rand::rngs::StdRng::seed_from_u64(32);
    for ((_, target), valid) in TARGETS.iter().zip(valid) {
        for _ in 0..300 {
            let mut input = valid.clone();
            input[random.random_range(0..valid.len())] = random.random();
            target(&input);
            target(&input[..random.random_range(0..valid.len())]);
        }
    }
}
