//! Generates keys and signs tokens, without the library that the filter verifies them with.

use std::sync::LazyLock;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature::{
    self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair, RsaEncoding, RsaKeyPair,
    RsaPublicKeyComponents,
};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use proxy_config::filter::jwt::Algorithm;
use serde_json::{Value, json};

/// Shared, because generating it is slow.
static RSA: LazyLock<RsaKeyPair> =
    LazyLock::new(|| RsaKeyPair::generate(KeySize::Rsa2048).unwrap());

type Sign = Box<dyn Fn(&[u8]) -> Vec<u8>>;

pub(super) struct Signer {
    /// The public key.
    pub(super) jwk: Value,
    header: Value,
    sign: Sign,
}

impl Signer {
    pub(super) fn new(algorithm: Algorithm, id: &str) -> Self {
        let (mut jwk, sign) = match algorithm {
            Algorithm::Rs256 => rsa(&signature::RSA_PKCS1_SHA256),
            Algorithm::Rs384 => rsa(&signature::RSA_PKCS1_SHA384),
            Algorithm::Rs512 => rsa(&signature::RSA_PKCS1_SHA512),
            Algorithm::Ps256 => rsa(&signature::RSA_PSS_SHA256),
            Algorithm::Ps384 => rsa(&signature::RSA_PSS_SHA384),
            Algorithm::Ps512 => rsa(&signature::RSA_PSS_SHA512),
            Algorithm::Es256 => ecdsa("P-256", &signature::ECDSA_P256_SHA256_FIXED_SIGNING),
            Algorithm::Es384 => ecdsa("P-384", &signature::ECDSA_P384_SHA384_FIXED_SIGNING),
            Algorithm::Es512 => ecdsa("P-521", &signature::ECDSA_P521_SHA512_FIXED_SIGNING),
            Algorithm::EdDsa => ed25519(),
        };
        (jwk["kid"], jwk["alg"]) = (id.into(), algorithm.name().into());
        Self {
            jwk,
            header: json!({ "alg": algorithm.name(), "kid": id }),
            sign,
        }
    }

    pub(super) fn token(&self, claims: &Value) -> String {
        self.sign(&self.header, claims)
    }

    /// A token whose parts all have base64 padding.
    pub(super) fn padded_token(&self, claims: &Value) -> String {
        let padded = |bytes: &[u8]| base64::engine::general_purpose::URL_SAFE.encode(bytes);
        let message = [&self.header, claims]
            .map(|json| padded(json.to_string().as_bytes()))
            .join(".");
        format!("{message}.{}", padded(&(self.sign)(message.as_bytes())))
    }

    pub(super) fn sign(&self, header: &Value, claims: &Value) -> String {
        let message = format!("{}.{}", encode(header), encode(claims));
        format!(
            "{message}.{}",
            BASE64.encode((self.sign)(message.as_bytes()))
        )
    }
}

pub(super) fn encode(json: &Value) -> String {
    BASE64.encode(json.to_string())
}

fn rsa(padding: &'static dyn RsaEncoding) -> (Value, Sign) {
    let RsaPublicKeyComponents::<Vec<u8>> { n, e } = RSA.public_key().into();
    let sign = move |message: &[u8]| {
        let mut signature = vec![0; RSA.public_modulus_len()];
        RSA.sign(padding, &SystemRandom::new(), message, &mut signature)
            .unwrap();
        signature
    };
    (
        json!({ "kty": "RSA", "n": BASE64.encode(n), "e": BASE64.encode(e) }),
        Box::new(sign),
    )
}

fn ecdsa(curve: &str, algorithm: &'static EcdsaSigningAlgorithm) -> (Value, Sign) {
    let pair = EcdsaKeyPair::generate(algorithm).unwrap();
    let point = &pair.public_key().as_ref()[1..];
    let (x, y) = point.split_at(point.len() / 2);
    let jwk = json!({ "kty": "EC", "crv": curve, "x": BASE64.encode(x), "y": BASE64.encode(y) });
    let sign = move |message: &[u8]| {
        pair.sign(&SystemRandom::new(), message)
            .unwrap()
            .as_ref()
            .to_vec()
    };
    (jwk, Box::new(sign))
}

fn ed25519() -> (Value, Sign) {
    let pair = Ed25519KeyPair::generate().unwrap();
    let jwk = json!({ "kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(pair.public_key()) });
    (
        jwk,
        Box::new(move |message| pair.sign(message).as_ref().to_vec()),
    )
}
