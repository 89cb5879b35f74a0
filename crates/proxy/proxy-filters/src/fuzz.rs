//! The fuzz targets of this crate, run from `fuzz/`. Not compiled into the product.

use proxy_config::filter::compress::Encoding;

use crate::compress::negotiate::choose_encoding;
use crate::{basic_auth, jwt};

type Target = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Target)] = &[
    ("accept_encoding", accept_encoding),
    ("ext_authz_response", crate::ext_authz::fuzz_response),
    ("grpc_web_bodies", crate::grpc_web::fuzz::bodies),
    ("jwt", jwt::fuzz::token),
    ("jwks", jwt::fuzz::key_set),
    ("htpasswd", basic_auth::fuzz::htpasswd),
    ("rate_limit_shares", crate::rate_limit::fuzz::shares),
];

/// The chosen encoding is one that the header mentions, and does not depend on the losers.
fn accept_encoding(bytes: &[u8]) {
    let choose = |offered: &[_]| choose_encoding(bytes.split(|byte| *byte == b','), offered);
    if let Some(chosen) = choose(&Encoding::ALL) {
        let header = String::from_utf8_lossy(bytes).to_ascii_lowercase();
        assert!(header.contains(chosen.as_str()) || header.contains('*'));
        assert_eq!(choose(&[chosen]), Some(chosen));
    }
}

#[test]
fn seeded_mutations_of_accept_encoding_cause_no_panic() {
    use rand::{RngExt as _, SeedableRng as _};

    let valid = b"gzip;q=0.8, br ;q=1.000,zstd;q=0, identity;q=0.25, *;q=0.1";
    let mut random = rand::rngs::StdRng::seed_from_u64(31);
    for _ in 0..2000 {
        let mut input = valid.to_vec();
        for _ in 0..random.random_range(0..8) {
            input[random.random_range(0..valid.len())] = random.random_range(b' '..=b'z');
        }
        accept_encoding(&input);
    }
}
