//! Public keys and certificates in PEM, as a key set. No error quotes the text.

use std::fmt;
use std::str::FromStr;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use serde::Deserialize;
use serde_json::{Value, json};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};
use x509_parser::public_key::RSAPublicKey;

use super::key::{Jwk, PublicKey};
use super::key_set::{CANDIDATE_KEYS_MAX, KeySet, SkippedKeys};
use crate::value::pem::CERTIFICATES;
use crate::value::pem::blocks::{Block, blocks};
use crate::value::{ValueError, text_form};

// Object identifiers, from RFC 4055, 5480 and 8410.
const RSA: &str = "1.2.840.113549.1.1.1";
const EC: &str = "1.2.840.10045.2.1";
const ED25519: &str = "1.3.101.112";
const P256: &str = "1.2.840.10045.3.1.7";
const P384: &str = "1.3.132.0.34";
const P521: &str = "1.3.132.0.35";

const MALFORMED: &str = "is malformed; copy it again, unchanged";
const UNSUPPORTED: &str =
    "has an unsupported type; use a public RSA, P-256, P-384, P-521 or Ed25519 key";
const PRIVATE: &str = "is a private key, and this field is not secret; extract the public key with `openssl pkey -pubout`";
const COMPRESSED: &str =
    "has a compressed point; convert it with `openssl ec -pubin -conv_form uncompressed`";

/// PEM blocks, each with a key that verifies signatures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKeyPem {
    text: String,
    pub(super) keys: KeySet,
}

impl FromStr for PublicKeyPem {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let blocks = blocks(text)?;
        if !(1..=CANDIDATE_KEYS_MAX).contains(&blocks.len()) {
            return Err(ValueError(format!(
                "it has {} PEM blocks; provide 1 to {CANDIDATE_KEYS_MAX}, such as one that starts \
                 with -----BEGIN PUBLIC KEY-----",
                blocks.len()
            )));
        }
        if has_chain(&blocks) {
            let text = "it is a certificate chain, whose CA could then sign tokens; keep only the \
                 signer's certificate";
            return Err(ValueError(text.into()));
        }
        let keys = blocks.iter().zip(1..).map(|(block, number)| {
            key(block).map_err(|error| ValueError(format!("block {number} {error}")))
        });
        Ok(Self {
            keys: KeySet::new(keys.collect::<Result<_, _>>()?, &SkippedKeys::default())?,
            text: blocks.iter().map(Block::to_string).collect(),
        })
    }
}

impl fmt::Display for PublicKeyPem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

text_form!(
    PublicKeyPem,
    "Public keys or certificates in PEM.",
    "-----BEGIN "
);

fn certificate(block: &Block) -> Option<X509Certificate<'_>> {
    Some(X509Certificate::from_der(&block.der).ok()?.1)
}

fn has_chain(blocks: &[Block]) -> bool {
    let all: Vec<_> = blocks.iter().filter_map(certificate).collect();
    let mut issued = all.iter().filter(|it| it.issuer() != it.subject());
    issued.any(|it| all.iter().any(|ca| ca.subject() == it.issuer()))
}

/// Converts to a JSON Web Key first, so that keys pass the same checks in either form.
fn key(block: &Block) -> Result<PublicKey, String> {
    let members = match block.label.as_str() {
        "PUBLIC KEY" => members(
            &SubjectPublicKeyInfo::from_der(&block.der)
                .map_err(|_| MALFORMED)?
                .1,
        ),
        "RSA PUBLIC KEY" => rsa_members(&block.der),
        label if CERTIFICATES.contains(&label) => {
            members(certificate(block).ok_or(MALFORMED)?.public_key())
        }
        label if label.contains("PRIVATE") => Err(PRIVATE),
        _ => Err(UNSUPPORTED),
    };
    let key = Jwk::deserialize(members?).map_err(|_| MALFORMED)?;
    key.to_key().map_err(|error| error.to_string())
}

fn members(info: &SubjectPublicKeyInfo<'_>) -> Result<Value, &'static str> {
    let key: &[u8] = &info.subject_public_key.data;
    let parameters = info.algorithm.parameters.as_ref();
    let curve = parameters.and_then(|it| Some(it.as_oid().ok()?.to_id_string()));
    let curve = match (&*info.algorithm.algorithm.to_id_string(), curve.as_deref()) {
        (RSA, _) => return rsa_members(key),
        (ED25519, _) => return Ok(json!({"kty": "OKP", "crv": "Ed25519", "x": encode(key)})),
        (EC, Some(P256)) => "P-256",
        (EC, Some(P384)) => "P-384",
        (EC, Some(P521)) => "P-521",
        _ => return Err(UNSUPPORTED),
    };
    let point = key.strip_prefix(&[4]).ok_or(COMPRESSED)?;
    let (x, y) = point.split_at(point.len() / 2);
    Ok(json!({"kty": "EC", "crv": curve, "x": encode(x), "y": encode(y)}))
}

fn rsa_members(der: &[u8]) -> Result<Value, &'static str> {
    let (_, key) = RSAPublicKey::from_der(der).map_err(|_| MALFORMED)?;
    Ok(json!({"kty": "RSA", "n": encode(key.modulus), "e": encode(key.exponent)}))
}

fn encode(bytes: &[u8]) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}
