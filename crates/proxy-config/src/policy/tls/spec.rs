//! The fields `tls` of listeners and clusters as written.

use std::fmt;

use schemars::JsonSchema;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::policy::tls::compiled::{Fingerprint, ForwardedClientCert, TlsVersion};
use crate::resource::{SecretUse, is_default};
use crate::value::units::Time;
use crate::value::{AlpnName, FilePath, Name, SubjectName, TrustedCa};

/// How a listener speaks TLS. Where more is asked of clients than before, those who are connected have to come again:
/// their connections drain, within Defaults' `drain_timeout`. New certificates of its own drain none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListenerTlsSpec {
    /// Which one a client is shown follows from the names in them: the one with the exact name that
    /// it asks for, then one with a wildcard for it, then the first of this list. Each is the name of a
    /// Secret, or two files of the node. What changes is taken over while the node runs.
    pub certificates: Vec<CertificateSpec>,
    /// `optional`: who does not begin with TLS is served without it, on the same port; only for
    /// protocols in which the client speaks first. Left out: required.
    #[serde(default, skip_serializing_if = "is_default")]
    pub mode: TlsMode,
    /// `true`: who asks for no name, or for one that no certificate has, is turned away.
    #[serde(default, skip_serializing_if = "is_default")]
    pub strict_sni: bool,
    /// What clients have to show; left out: nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_certificate: Option<ClientCertificateSpec>,
    /// The oldest version that is spoken; left out: TLSv1_2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub minimum_version: Option<TlsVersion>,
    /// What is spoken above TLS, the best first. Left out: what an http listener speaks, and
    /// nothing for tcp. An http listener that offers `http/1.1` also accepts `http/1.0` and `http/0.9`, as nginx does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alpn: Option<Vec<AlpnName>>,
    /// The time for a handshake, and for the first byte where TLS is `optional`; left out: 10s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handshake_timeout: Option<Time>,
}

/// Whether clients have to speak TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TlsMode {
    /// They have to.
    #[default]
    Required,
    /// They may: the first byte of a connection tells.
    Optional,
}

/// How the endpoints of a cluster are called. Their certificates are always checked.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterTlsSpec {
    /// The CAs that are trusted: a file in PEM, or the name of a Secret; left out: those of the system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_ca: Option<TrustedCa>,
    /// The host name to call them by, and that their certificates must have; left out: the
    /// endpoint's name, if it has one, or its address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sni: Option<String>,
    /// `true`: they are called by the host that each request asks for, as it is sent to them, and their
    /// certificates must have that. Connections are then kept for each host. Probes go by their `host`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub auto_sni: bool,
    /// One of these must be in their certificates; left out: the name that they are called by.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subject_alt_names: Vec<SubjectName>,
    /// Trust exactly these certificates instead of a CA, for example self-signed ones without a usable name.
    /// Their issuer, names, dates and X.509 version are not checked. Print a fingerprint with
    /// `openssl x509 -noout -fingerprint -sha256 -in FILE`; list the old and the new one while a certificate is
    /// replaced. Cannot be combined with `trusted_ca` or `subject_alt_names`. Left out: no certificate is pinned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pinned_sha256: Vec<Fingerprint>,
    /// What they are shown, a Secret or files; left out: nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateSpec>,
    /// The oldest version that is spoken; left out: TLSv1_2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub minimum_version: Option<TlsVersion>,
    /// What is spoken above TLS, the best first; left out: what the cluster's `http` speaks, and for h1
    /// nothing is said of it. Requests go by `http` all the same, so `h2` is offered in vain, and to their harm, with h1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alpn: Option<Vec<AlpnName>>,
}

/// A certificate and its key.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema)]
#[schemars(untagged)]
pub enum CertificateSpec {
    /// A Secret of the same namespace.
    Secret(Name),
    /// Files of the node, in PEM.
    Files(CertificateFiles),
}

/// A certificate and its key: files of the node, in PEM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CertificateFiles {
    /// The certificate first, then those between it and its CA.
    pub certificate_chain: FilePath,
    /// The key, not encrypted.
    pub private_key: FilePath,
}

/// What clients have to show. They do so in every handshake: sessions are not resumed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClientCertificateSpec {
    /// The CAs of their certificates: a file in PEM, or the name of a Secret.
    pub trusted_ca: TrustedCa,
    /// `optional`: who shows none may come too, but a bad one is refused. Left out: required.
    #[serde(default, skip_serializing_if = "is_default")]
    pub mode: ClientCertificateMode,
    /// One of these must be in the certificate; left out: any will do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subject_alt_names: Vec<SubjectName>,
    /// What upstreams are told of it in `x-forwarded-client-cert`. What comes along in that header
    /// without a certificate, or at another listener, is removed always, and so is the name with `_`
    /// for `-`, which some servers read as the same. Left out: sanitize. Other headers can tell parts of it:
    /// `%DOWNSTREAM_PEER_SUBJECT%`, `%DOWNSTREAM_PEER_DNS_SAN%`, `%DOWNSTREAM_PEER_URI_SAN%` and
    /// `%DOWNSTREAM_PEER_FINGERPRINT_256%` stand for them in `headers`; `set` removes what a client without a
    /// certificate says there.
    #[serde(default, skip_serializing_if = "is_default")]
    pub x_forwarded_client_cert: ForwardedClientCert,
}

/// Whether clients have to show a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClientCertificateMode {
    /// They have to.
    #[default]
    Required,
    /// They may.
    Optional,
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
                    "the name of a Secret or a map with the files certificate_chain and private_key",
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

/// A Secret that a resource names: in which field, and what for.
pub(crate) type NamedSecret<'a> = (String, &'a Name, SecretUse);

impl ListenerTlsSpec {
    pub(crate) fn secrets(&self) -> Vec<NamedSecret<'_>> {
        let certificates = self.certificates.iter().enumerate();
        let certificates = certificates.filter_map(|(index, one)| {
            let path = format!("tls.certificates[{index}]");
            Some((path, one.secret()?, SecretUse::Certificate))
        });
        let client = self.client_certificate.as_ref();
        let ca = client.and_then(|client| client.trusted_ca.secret());
        let path = || "tls.client_certificate.trusted_ca".to_owned();
        let ca = ca.map(|name| (path(), name, SecretUse::TrustedCa));
        certificates.chain(ca).collect()
    }
}

impl ClusterTlsSpec {
    pub(crate) fn secrets(&self) -> Vec<NamedSecret<'_>> {
        let own = self.certificate.as_ref().and_then(CertificateSpec::secret);
        let own = own.map(|name| ("tls.certificate".to_owned(), name, SecretUse::Certificate));
        let ca = self.trusted_ca.as_ref().and_then(TrustedCa::secret);
        let ca = ca.map(|name| ("tls.trusted_ca".to_owned(), name, SecretUse::TrustedCa));
        own.into_iter().chain(ca).collect()
    }
}

impl CertificateSpec {
    fn secret(&self) -> Option<&Name> {
        match self {
            Self::Secret(name) => Some(name),
            Self::Files(_) => None,
        }
    }
}

impl TrustedCa {
    fn secret(&self) -> Option<&Name> {
        match self {
            Self::Secret(name) => Some(name),
            Self::File(_) => None,
        }
    }
}
