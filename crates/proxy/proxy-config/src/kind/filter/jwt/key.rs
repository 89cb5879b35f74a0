//! One JSON Web Key (RFC 7517), and the signature algorithms that it fits (RFC 7518 and 8037).

use std::fmt;
use std::ops::RangeInclusive;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

/// RFC 7518, 3.3 requires 2048 bits, and the verifier supports no more than 8192.
const RSA_BITS: RangeInclusive<usize> = 2048..=8192;
const ED25519: &str = "Ed25519";

/// A public-key algorithm. `none` and HMAC are absent, so that no public key can fit them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of RFC 7518, 3.1")]
pub enum Algorithm {
    Rs256,
    Rs384,
    Rs512,
    Ps256,
    Ps384,
    Ps512,
    Es256,
    Es384,
    Es512,
    EdDsa,
}

impl Algorithm {
    /// All algorithms.
    pub const ALL: [Self; 10] = [
        Self::Rs256,
        Self::Rs384,
        Self::Rs512,
        Self::Ps256,
        Self::Ps384,
        Self::Ps512,
        Self::Es256,
        Self::Es384,
        Self::Es512,
        Self::EdDsa,
    ];

    /// The algorithm with this `alg` value.
    pub fn from_name(name: &str) -> Option<Self> {
        // RFC 9864 names EdDSA after its curve.
        let name = if name == ED25519 { "EdDSA" } else { name };
        Self::ALL
            .into_iter()
            .find(|algorithm| algorithm.name() == name)
    }

    /// The `alg` value.
    pub fn name(self) -> &'static str {
        match self {
            Self::Rs256 => "RS256",
            Self::Rs384 => "RS384",
            Self::Rs512 => "RS512",
            Self::Ps256 => "PS256",
            Self::Ps384 => "PS384",
            Self::Ps512 => "PS512",
            Self::Es256 => "ES256",
            Self::Es384 => "ES384",
            Self::Es512 => "ES512",
            Self::EdDsa => "EdDSA",
        }
    }
}

/// A curve for ECDSA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Curve {
    /// For ES256.
    P256,
    /// For ES384.
    P384,
    /// For ES512.
    P521,
}

impl Curve {
    fn name(self) -> &'static str {
        match self {
            Self::P256 => "P-256",
            Self::P384 => "P-384",
            Self::P521 => "P-521",
        }
    }

    fn coordinate_bytes(self) -> usize {
        match self {
            Self::P256 => 32,
            Self::P384 => 48,
            Self::P521 => 66,
        }
    }
}

/// The numbers of a public key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyMaterial {
    /// An RSA key.
    Rsa {
        /// Big-endian, without leading zeros.
        modulus: Vec<u8>,
        /// Big-endian, without leading zeros.
        exponent: Vec<u8>,
    },
    /// An ECDSA key.
    Ec {
        /// The curve.
        curve: Curve,
        /// The uncompressed point (SEC 1, 2.3.3): the byte 4, then x and y.
        point: Vec<u8>,
    },
    /// An Ed25519 key.
    Ed25519([u8; 32]),
}

/// A key that verifies signatures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey {
    id: Option<String>,
    /// The only algorithm to use the key with, if it names one.
    algorithm: Option<Algorithm>,
    material: KeyMaterial,
}

impl PublicKey {
    /// The key's `kid`.
    pub fn id(&self) -> Option<&str> {
        self.id.as_deref().filter(|id| !id.is_empty())
    }

    /// The key itself.
    pub fn material(&self) -> &KeyMaterial {
        &self.material
    }

    /// Whether the key's type, curve and `alg` allow `algorithm`.
    pub fn fits(&self, algorithm: Algorithm) -> bool {
        use Algorithm::{EdDsa, Es256, Es384, Es512, Ps256, Ps384, Ps512, Rs256, Rs384, Rs512};
        let fits_type = matches!(
            (algorithm, &self.material),
            (
                Rs256 | Rs384 | Rs512 | Ps256 | Ps384 | Ps512,
                KeyMaterial::Rsa { .. }
            ) | (
                Es256,
                KeyMaterial::Ec {
                    curve: Curve::P256,
                    ..
                }
            ) | (
                Es384,
                KeyMaterial::Ec {
                    curve: Curve::P384,
                    ..
                }
            ) | (
                Es512,
                KeyMaterial::Ec {
                    curve: Curve::P521,
                    ..
                }
            ) | (EdDsa, KeyMaterial::Ed25519(_))
        );
        fits_type && self.algorithm.is_none_or(|own| own == algorithm)
    }
}

impl Serialize for PublicKey {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let mut members: Vec<(&str, String)> = match &self.material {
            KeyMaterial::Rsa { modulus, exponent } => {
                vec![
                    ("kty", "RSA".into()),
                    ("n", encode(modulus)),
                    ("e", encode(exponent)),
                ]
            }
            KeyMaterial::Ec { curve, point } => {
                let (x, y) = point[1..].split_at(curve.coordinate_bytes());
                let name = curve.name().into();
                vec![
                    ("kty", "EC".into()),
                    ("crv", name),
                    ("x", encode(x)),
                    ("y", encode(y)),
                ]
            }
            KeyMaterial::Ed25519(x) => {
                vec![
                    ("kty", "OKP".into()),
                    ("crv", ED25519.into()),
                    ("x", encode(x)),
                ]
            }
        };
        members.extend(self.id.clone().map(|id| ("kid", id)));
        members.extend(self.algorithm.map(|it| ("alg", it.name().to_owned())));
        out.collect_map(members)
    }
}

/// Why a key cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum KeyError {
    #[error("is private or a shared secret; use a set of public keys, or `jwks.hmac` for a secret")]
    Secret,
    #[error("is an RSA key of {0} bits; use 2048 to 8192 bits")]
    RsaSize(usize),
    #[error("has no valid `{0}`; copy the key again from its issuer")]
    Member(&'static str),
    #[error("has a member of the wrong JSON type; copy it again from its issuer")]
    Malformed,
    #[error("has an `alg` for another type of key; correct or remove `alg`")]
    WrongAlgorithm,
    /// A set may contain such keys (RFC 7517, 5), so this is no error in the config.
    #[error("is not for a supported kind of signature, according to its `{0}`")]
    OtherPurpose(&'static str),
}

/// The members of a key as they were written.
#[derive(Default)]
pub(super) struct Jwk {
    kty: Option<String>,
    kid: Option<String>,
    alg: Option<String>,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
    /// The member that rules out verifying signatures: `use` or `key_ops`.
    other_use: Option<&'static str>,
    has_secret: bool,
}

impl Jwk {
    /// The key, if it can verify signatures. Names are read in any case, and an empty member
    /// counts as absent.
    pub(super) fn to_key(&self) -> Result<PublicKey, KeyError> {
        if self.has_secret {
            return Err(KeyError::Secret);
        }
        if let Some(member) = self.other_use {
            return Err(KeyError::OtherPurpose(member));
        }
        let algorithm = self.algorithm()?;
        let curve = upper_case(self.crv.as_deref());
        let material = match (&*upper_case(self.kty.as_deref()), &*curve, algorithm) {
            ("RSA", ..) => self.rsa()?,
            ("EC", "P-256", _) | ("EC", "", None | Some(Algorithm::Es256)) => {
                self.ec(Curve::P256)?
            }
            ("EC", "P-384", _) | ("EC", "", Some(Algorithm::Es384)) => self.ec(Curve::P384)?,
            ("EC", "P-521", _) | ("EC", "", Some(Algorithm::Es512)) => self.ec(Curve::P521)?,
            ("OKP", "ED25519", _) => {
                let x = decode("x", self.x.as_deref())?.try_into();
                KeyMaterial::Ed25519(x.map_err(|_| KeyError::Member("x"))?)
            }
            ("EC" | "OKP", "", _) => return Err(KeyError::Member("crv")),
            ("EC" | "OKP", ..) => return Err(KeyError::OtherPurpose("crv")),
            ("", ..) => return Err(KeyError::Member("kty")),
            _ => return Err(KeyError::OtherPurpose("kty")),
        };
        let key = PublicKey {
            id: self.kid.clone(),
            algorithm,
            material,
        };
        match algorithm.is_none_or(|algorithm| key.fits(algorithm)) {
            true => Ok(key),
            false => Err(KeyError::WrongAlgorithm),
        }
    }

    /// `value` is one purpose, or a list of them.
    fn note_purposes(&mut self, member: &'static str, value: &Value) {
        let purposes = match value {
            Value::Null => &[],
            Value::Array(all) => all.as_slice(),
            one => std::slice::from_ref(one),
        };
        if !purposes.is_empty()
            && !purposes
                .iter()
                .filter_map(Value::as_str)
                .any(allows_verifying)
        {
            self.other_use = Some(member);
        }
    }

    fn algorithm(&self) -> Result<Option<Algorithm>, KeyError> {
        match &*upper_case(self.alg.as_deref()) {
            // Issuers that are written in Java may use its names for the key or the signature.
            "" | "RSA" | "EC" => Ok(None),
            "SHA256WITHRSA" => Ok(Some(Algorithm::Rs256)),
            "EDDSA" | "ED25519" => Ok(Some(Algorithm::EdDsa)),
            name => Algorithm::from_name(name)
                .map(Some)
                .ok_or(KeyError::OtherPurpose("alg")),
        }
    }

    fn rsa(&self) -> Result<KeyMaterial, KeyError> {
        let modulus = decode_integer("n", self.n.as_deref())?;
        let exponent = decode_integer("e", self.e.as_deref())?;
        let bits = modulus.len() * 8 - modulus[0].leading_zeros() as usize;
        if !RSA_BITS.contains(&bits) {
            return Err(KeyError::RsaSize(bits));
        }
        // With an exponent of 1, every message is its own signature.
        if exponent == [1] || exponent.len() > 5 || exponent[exponent.len() - 1] & 1 == 0 {
            return Err(KeyError::Member("e"));
        }
        Ok(KeyMaterial::Rsa { modulus, exponent })
    }

    fn ec(&self, curve: Curve) -> Result<KeyMaterial, KeyError> {
        let mut point = vec![4];
        for (member, text) in [("x", &self.x), ("y", &self.y)] {
            let coordinate = decode_integer(member, text.as_deref())?;
            let zeros = curve.coordinate_bytes().checked_sub(coordinate.len());
            point.extend(std::iter::repeat_n(
                0,
                zeros.ok_or(KeyError::Member(member))?,
            ));
            point.extend(coordinate);
        }
        Ok(KeyMaterial::Ec { curve, point })
    }
}

fn upper_case(member: Option<&str>) -> String {
    member.unwrap_or_default().to_ascii_uppercase()
}

/// Whether a value of `use` or `key_ops` allows verifying. Issuers confuse the two members, or
/// publish the private key's `sign`. SPIFFE bundles have `jwt-svid`.
fn allows_verifying(purpose: &str) -> bool {
    let known = ["", "sig", "sign", "signature", "verify", "jwt-svid"];
    known
        .iter()
        .any(|known| purpose.eq_ignore_ascii_case(known))
}

/// Some issuers pad their values, wrap them in lines, or use the standard alphabet.
fn decode(member: &'static str, text: Option<&str>) -> Result<Vec<u8>, KeyError> {
    let text = text.ok_or(KeyError::Member(member))?;
    let text = text
        .replace(char::is_whitespace, "")
        .trim_end_matches('=')
        .replace('+', "-")
        .replace('/', "_");
    URL_SAFE_NO_PAD
        .decode(text)
        .map_err(|_| KeyError::Member(member))
}

/// A positive integer, without the leading zeros that some issuers add and others omit.
fn decode_integer(member: &'static str, text: Option<&str>) -> Result<Vec<u8>, KeyError> {
    let mut bytes = decode(member, text)?;
    let start = bytes.iter().position(|byte| *byte != 0);
    Ok(bytes.split_off(start.ok_or(KeyError::Member(member))?))
}

/// Written by hand because the config decoder rejects the unknown fields of any struct, whereas a
/// key may have any other members.
impl<'de> Deserialize<'de> for Jwk {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct Members;

        impl<'de> Visitor<'de> for Members {
            type Value = Jwk;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a JSON Web Key")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Jwk, A::Error> {
                let mut key = Jwk::default();
                while let Some(member) = input.next_key::<String>()? {
                    match member.as_str() {
                        "kty" => key.kty = input.next_value()?,
                        "kid" => key.kid = input.next_value()?,
                        "alg" => key.alg = input.next_value()?,
                        "crv" => key.crv = input.next_value()?,
                        "n" => key.n = input.next_value()?,
                        "e" => key.e = input.next_value()?,
                        "x" => key.x = input.next_value()?,
                        "y" => key.y = input.next_value()?,
                        "use" => key.note_purposes("use", &input.next_value()?),
                        "key_ops" => key.note_purposes("key_ops", &input.next_value()?),
                        "d" | "p" | "q" | "dp" | "dq" | "qi" | "k" => {
                            key.has_secret |= input.next_value::<Option<IgnoredAny>>()?.is_some();
                        }
                        _ => {
                            input.next_value::<IgnoredAny>()?;
                        }
                    }
                }
                Ok(key)
            }
        }

        input.deserialize_map(Members)
    }
}
