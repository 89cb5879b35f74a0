//! Chooses the keys for a token, and verifies its signature.

use aws_lc_rs::hmac;
use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::DecodingKey;
use proxy_config::filter::jwt::{
    Algorithm, CANDIDATE_KEYS_MAX, Curve, KeyMaterial, KeySet, PublicKey,
};

use super::rejection::Rejection;
use super::token::{Scheme, Token};

/// Verifies `token` with the keys of the provider at this position.
pub(super) fn verify(token: &Token<'_>, keys: &KeySet, provider: usize) -> Result<(), Rejection> {
    let Scheme::PublicKey(algorithm) = token.algorithm else {
        return Err(Rejection::UnsupportedAlgorithm);
    };
    let id = token.key_id.as_deref();
    let has_id = |key: &PublicKey| id.is_some() && key.id() == id;
    let is_named = keys.keys().iter().any(has_id);
    let is_candidate = |key: &&PublicKey| {
        let may_be_meant = if is_named {
            has_id(key)
        } else {
            id.is_none() || key.id().is_none()
        };
        may_be_meant && key.fits(algorithm)
    };
    let mut candidates = keys
        .keys()
        .iter()
        .filter(is_candidate)
        .take(CANDIDATE_KEYS_MAX)
        .peekable();
    match candidates.peek() {
        None if is_named => Err(Rejection::WrongAlgorithm),
        None => Err(Rejection::UnknownKey { provider }),
        Some(_) => match candidates.any(|key| is_signed_by(token, algorithm, key)) {
            true => Ok(()),
            false => Err(Rejection::InvalidSignature),
        },
    }
}

/// Verifies `token` with shared secrets, whatever its `kid`.
pub(super) fn verify_hmac(token: &Token<'_>, secrets: &[Vec<u8>]) -> Result<(), Rejection> {
    let Scheme::Hmac(algorithm) = token.algorithm else {
        return Err(Rejection::WrongAlgorithm);
    };
    let tag = URL_SAFE_NO_PAD.decode(token.signature).unwrap_or_default();
    let mut keys = secrets.iter().map(|it| hmac::Key::new(algorithm, it));
    match keys.any(|key| hmac::verify(&key, token.message.as_bytes(), &tag).is_ok()) {
        true => Ok(()),
        false => Err(Rejection::InvalidSignature),
    }
}

/// `key` must fit `algorithm`.
fn is_signed_by(token: &Token<'_>, algorithm: Algorithm, key: &PublicKey) -> bool {
    let message = token.message.as_bytes();
    let key = match key.material() {
        KeyMaterial::Rsa { modulus, exponent } => {
            DecodingKey::from_rsa_raw_components(modulus, exponent)
        }
        // jsonwebtoken has no ES512, but the library behind it does.
        KeyMaterial::Ec {
            curve: Curve::P521,
            point,
        } => {
            let key = UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, point);
            let signature = URL_SAFE_NO_PAD.decode(token.signature);
            return signature.is_ok_and(|signature| key.verify(message, &signature).is_ok());
        }
        // Despite their names, these two take the bare key.
        KeyMaterial::Ec { point, .. } => DecodingKey::from_ec_der(point),
        KeyMaterial::Ed25519(point) => DecodingKey::from_ed_der(point),
    };
    let verify =
        |algorithm| jsonwebtoken::crypto::verify(token.signature, message, &key, algorithm);
    algorithm.name().parse().and_then(verify).unwrap_or(false)
}
