//! The fuzz targets for tokens and key sets.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use proxy_config::filter::jwt::{Algorithm, KeySet};

use super::signature;
use super::token::Token;

/// A token parses into its own parts. The input is tried as a token, and as the lines of one.
pub(crate) fn token(bytes: &[u8]) {
    let parts = bytes.split(|byte| *byte == b'\n');
    let encoded: Vec<_> = parts.map(|part| URL_SAFE_NO_PAD.encode(part)).collect();
    for input in [bytes, encoded.join(".").as_bytes()] {
        if let Ok(token) = Token::parse(input) {
            let parts = format!("{}.{}", token.message, token.signature);
            let padding = input.strip_prefix(parts.as_bytes());
            assert!(padding.is_some_and(|rest| rest.iter().all(|byte| *byte == b'=')));
        }
    }
}

/// A fetched set is saved without loss, and none of its keys accepts an empty signature.
pub(crate) fn key_set(bytes: &[u8]) {
    let Ok((keys, _)) = KeySet::from_fetched(bytes) else {
        return;
    };
    let saved = serde_json::to_string(&keys).expect("a key set serializes");
    assert_eq!(saved.parse().as_ref(), Ok(&keys));
    for algorithm in Algorithm::ALL {
        let header = URL_SAFE_NO_PAD.encode(format!(r#"{{"alg":"{}"}}"#, algorithm.name()));
        let unsigned = format!("{header}.e30.");
        let token = Token::parse(unsigned.as_bytes()).expect("the token is well-formed");
        assert!(signature::verify(&token, &keys, 0).is_err());
    }
}
