//! TLS settings, and the certificate sources that listeners and clusters share.
//!
//! Nothing here reads a file: a path is resolved by the node that runs the config.

pub(crate) mod acme_dns;
pub(crate) mod downstream;
pub(crate) mod managed;
pub(crate) mod upstream;

use std::fmt;

pub use model::CaSource;
use schemars::JsonSchema;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::validation::Validator;
use crate::value::name::{Name, ResourceName};
use crate::value::pem::{CertificatePem, PrivateKey};
use crate::value::secret::SecretValueSource;
use crate::value::tls::{FilePath, SubjectName, TrustedCa};

/// The ALPN protocols of HTTP, in order of preference.
const HTTP_ALPN: &[&str] = &["h2", "http/1.1"];
/// The maximum number of entries in `subject_alt_names`.
const SUBJECT_NAMES_MAX: usize = 64;

/// A version of TLS.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, JsonSchema,
)]
pub enum TlsVersion {
    /// TLS 1.2.
    #[default]
    #[serde(rename = "TLSv1_2")]
    V12,
    /// TLS 1.3.
    #[serde(rename = "TLSv1_3")]
    V13,
}

impl TlsVersion {
    /// The keyword in the config.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::V12 => "TLSv1_2",
            Self::V13 => "TLSv1_3",
        }
    }
}
/// A certificate and its key.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema)]
#[schemars(untagged)]
pub enum CertificateSpec {
    /// A Secret in the same namespace.
    Secret(Name),
    /// PEM files on the node.
    Files(CertificateFiles),
}

/// A certificate and its key, as PEM files on the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CertificateFiles {
    /// The certificate, followed by its intermediates.
    pub certificate_chain: FilePath,
    /// The unencrypted private key.
    pub private_key: FilePath,
}

impl fmt::Display for CertificateSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Secret(name) => name.fmt(f),
            Self::Files(files) => files.certificate_chain.fmt(f),
        }
    }
}

impl Serialize for CertificateSpec {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Secret(name) => name.serialize(out),
            Self::Files(files) => files.serialize(out),
        }
    }
}

impl<'de> Deserialize<'de> for CertificateSpec {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct ShortOrLong;

        impl<'de> Visitor<'de> for ShortOrLong {
            type Value = CertificateSpec;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(
                    "the name of a Secret or a map with the files certificate_chain and \
                     private_key",
                )
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<CertificateSpec, E> {
                text.parse().map(CertificateSpec::Secret).map_err(E::custom)
            }

            fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<CertificateSpec, A::Error> {
                let files = CertificateFiles::deserialize(MapAccessDeserializer::new(input));
                files.map(CertificateSpec::Files)
            }
        }

        input.deserialize_any(ShortOrLong)
    }
}
/// Where a certificate and its key come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CertificateSource {
    /// Two PEM files on the node.
    Files {
        /// The path of the certificate and its intermediates.
        certificate_chain: Box<str>,
        /// The path of the key.
        private_key: Box<str>,
    },
    /// A Secret.
    Secret {
        /// The Secret's name.
        name: ResourceName,
        /// The certificate and its intermediates.
        certificate_chain: CertificatePem,
        /// The key, in its stored form.
        private_key: PrivateKey,
    },
}

impl fmt::Display for CertificateSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Files {
                certificate_chain, ..
            } => f.write_str(certificate_chain),
            Self::Secret { name, .. } => write!(f, "Secret/{name}"),
        }
    }
}

/// A Secret that a `tls` field refers to.
pub(crate) struct SecretReference<'a> {
    /// The field that holds the reference.
    pub(crate) path: String,
    pub(crate) name: &'a Name,
    pub(crate) usage: SecretUse,
}

/// What a Secret is referenced for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SecretUse {
    /// A certificate and its key.
    Certificate,
    /// Trusted CAs.
    TrustedCa,
}

/// Resolves the Secrets in the namespace of the resource that is being compiled.
pub(crate) trait SecretLookup {
    /// Whether this Secret has changed since the resource was last compiled.
    fn has_changed(&self, name: &Name) -> bool;

    /// The certificate and key in this Secret, if it exists and has them.
    fn certificate(&self, name: &Name) -> Option<CertificateSource>;

    /// The CAs in this Secret, if it exists and has them.
    fn trusted_ca(&self, name: &Name) -> Option<CaSource>;

    /// The value under `key` in this Secret, if it exists and has one.
    fn value(&self, name: &Name, key: &str) -> Option<SecretValueSource>;
}

impl CertificateSpec {
    fn secret(&self, path: String) -> Option<SecretReference<'_>> {
        let usage = SecretUse::Certificate;
        let name = self.secret_name()?;
        Some(SecretReference { path, name, usage })
    }

    fn secret_name(&self) -> Option<&Name> {
        match self {
            Self::Secret(name) => Some(name),
            Self::Files(_) => None,
        }
    }

    fn compile(&self, secrets: &dyn SecretLookup) -> Option<CertificateSource> {
        match self {
            Self::Secret(name) => secrets.certificate(name),
            Self::Files(CertificateFiles {
                certificate_chain,
                private_key,
            }) => Some(CertificateSource::Files {
                certificate_chain: certificate_chain.as_str().into(),
                private_key: private_key.as_str().into(),
            }),
        }
    }
}

impl TrustedCa {
    pub(crate) fn secret(&self, path: String) -> Option<SecretReference<'_>> {
        let usage = SecretUse::TrustedCa;
        match self {
            Self::Secret(name) => Some(SecretReference { path, name, usage }),
            Self::File(_) => None,
        }
    }

    pub(crate) fn compile(&self, secrets: &dyn SecretLookup) -> Option<CaSource> {
        match self {
            Self::Secret(name) => secrets.trusted_ca(name),
            Self::File(path) => Some(CaSource::File(path.as_str().into())),
        }
    }
}

fn validate_subject_names(names: &[SubjectName], at: Validator<'_>) {
    at.max_entries(
        names.len(),
        SUBJECT_NAMES_MAX,
        "use a URI that ends with `*`",
    );
}

fn boxed_strings(values: &[impl ToString]) -> Box<[Box<str>]> {
    values
        .iter()
        .map(|value| value.to_string().into())
        .collect()
}
