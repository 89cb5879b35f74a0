//! TLS termination and client certificates: the `tls` field of a listener.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    CaSource, CertificateSource, CertificateSpec, HTTP_ALPN, SecretLookup, SecretReference,
    TlsVersion, boxed_strings, validate_subject_names,
};
use crate::validation::Validator;
use crate::value::is_default;
use crate::value::tls::{AlpnName, SubjectName, TrustedCa};
use crate::value::units::Time;

const CERTIFICATES_MAX: usize = 1024;
/// Long enough for a slow client, and short enough to limit idle handshakes from attackers.
const DEFAULT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Names that old clients and load balancers offer instead of `http/1.1`. nginx accepts the same.
const OLD_HTTP_ALPN: &[&str] = &["http/1.0", "http/0.9"];

/// TLS termination. When the requirements for clients are tightened, existing connections are
/// drained within the `drain_timeout` of Defaults. Replacing the listener's own certificates drains
/// nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListenerTlsSpec {
    /// The certificates, each the name of a Secret or a pair of files on the node. A client gets
    /// the one that matches its SNI exactly, then one with a matching wildcard, then the first in
    /// the list. Changes are picked up without a restart.
    pub certificates: Vec<CertificateSpec>,
    /// `optional` also serves plaintext on the same port. It works only for protocols in which the
    /// client sends first.
    ///
    /// Default: `required`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub mode: TlsMode,
    /// Rejects clients that send no SNI, or one that matches no certificate.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub strict_sni: bool,
    /// Requests and verifies client certificates (mutual TLS).
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_certificate: Option<ClientCertificateSpec>,
    /// The minimum TLS version.
    ///
    /// Default: `TLSv1_2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub minimum_version: Option<TlsVersion>,
    /// The ALPN protocols, in order of preference. An http listener that offers `http/1.1` also
    /// accepts `http/1.0` and `http/0.9`, as nginx does.
    ///
    /// Default: `[h2, http/1.1]` for `http`; none for `tcp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alpn: Option<Vec<AlpnName>>,
    /// The timeout for the handshake, and for the first byte if TLS is `optional`.
    ///
    /// Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handshake_timeout: Option<Time>,
}

/// Whether clients must use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TlsMode {
    /// Clients must use TLS.
    #[default]
    Required,
    /// Clients may use TLS or plaintext. The first byte of the connection decides.
    Optional,
}

/// Client certificate verification. Every handshake is verified, because session resumption is
/// disabled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClientCertificateSpec {
    /// The CAs that issue client certificates: a PEM file or the name of a Secret.
    pub trusted_ca: TrustedCa,
    /// `optional` also accepts clients without a certificate. An invalid certificate is always
    /// rejected.
    ///
    /// Default: `required`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub mode: ClientCertificateMode,
    /// The certificate must have one of these names.
    ///
    /// Default: any name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subject_alt_names: Vec<SubjectName>,
    /// How `x-forwarded-client-cert` is forwarded. The header is always removed from requests that
    /// arrive without a certificate or on other listeners, and so is its spelling with `_`, which
    /// some servers treat as the same. To forward single fields, use `%DOWNSTREAM_PEER_SUBJECT%`,
    /// `%DOWNSTREAM_PEER_DNS_SAN%`, `%DOWNSTREAM_PEER_URI_SAN%` or
    /// `%DOWNSTREAM_PEER_FINGERPRINT_256%` in `headers`; `set` removes the header if the client has
    /// no certificate.
    ///
    /// Default: `sanitize`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub x_forwarded_client_cert: ForwardedClientCert,
}

/// Whether clients must present a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClientCertificateMode {
    /// A certificate is required.
    #[default]
    Required,
    /// A certificate is optional.
    Optional,
}

impl ListenerTlsSpec {
    pub(crate) fn validate(&self, is_http: bool, at: Validator<'_>) {
        let Self {
            certificates,
            mode,
            strict_sni: _,
            client_certificate,
            minimum_version: _,
            alpn,
            handshake_timeout,
        } = self;
        let at_certificates = at.field("certificates");
        at_certificates.reject_if(
            certificates.is_empty(),
            "the list is empty; add a certificate",
        );
        at_certificates.max_entries(
            certificates.len(),
            CERTIFICATES_MAX,
            "use several listeners, or wildcards",
        );
        at_certificates.unique(certificates.iter().map(ToString::to_string));
        at.field("handshake_timeout")
            .nonzero_time(*handshake_timeout);
        if let Some(client) = client_certificate {
            client.validate(*mode, is_http, at.field("client_certificate"));
        }
        let alpn = alpn.as_deref().unwrap_or_default();
        at.field("alpn").unique(alpn);
        for (index, name) in alpn.iter().enumerate() {
            at.field("alpn").item(index).reject_if(
                is_http && !HTTP_ALPN.contains(&name.as_str()),
                format_args!(
                    "an http listener does not support `{name}`; remove `alpn`, or use h2 or \
                     http/1.1, which includes http/1.0"
                ),
            );
        }
    }

    pub(crate) fn secrets(&self) -> impl Iterator<Item = SecretReference<'_>> {
        let certificates = self.certificates.iter().enumerate();
        let certificates = certificates
            .filter_map(|(index, spec)| spec.secret(format!("tls.certificates[{index}]")));
        let path = "tls.client_certificate.trusted_ca";
        let client = self.client_certificate.as_ref();
        certificates.chain(client.and_then(|client| client.trusted_ca.secret(path.to_owned())))
    }

    /// `None` if a Secret is missing.
    pub(crate) fn compile(&self, is_http: bool, secrets: &dyn SecretLookup) -> Option<ListenerTls> {
        let Self {
            certificates,
            mode,
            strict_sni,
            client_certificate,
            minimum_version,
            alpn,
            handshake_timeout,
        } = self;
        let mut alpn = match alpn {
            Some(names) => boxed_strings(names).into_vec(),
            None if is_http => boxed_strings(HTTP_ALPN).into_vec(),
            None => Vec::new(),
        };
        if is_http && alpn.iter().any(|name| &**name == "http/1.1") {
            alpn.extend(boxed_strings(OLD_HTTP_ALPN));
        }
        let certificates = certificates.iter().map(|spec| spec.compile(secrets));
        Some(ListenerTls {
            is_optional: *mode == TlsMode::Optional,
            certificates: certificates.collect::<Option<_>>()?,
            strict_sni: *strict_sni,
            client: match client_certificate {
                Some(spec) => Some(spec.compile(secrets)?),
                None => None,
            },
            minimum_version: minimum_version.unwrap_or_default(),
            alpn: alpn.into(),
            handshake_timeout: handshake_timeout.map_or(DEFAULT_HANDSHAKE_TIMEOUT, |time| time.0),
        })
    }
}

impl ClientCertificateSpec {
    fn validate(&self, tls_mode: TlsMode, is_http: bool, at: Validator<'_>) {
        let Self {
            trusted_ca: _,
            mode,
            subject_alt_names,
            x_forwarded_client_cert,
        } = self;
        at.reject_if(
            *mode == ClientCertificateMode::Required && tls_mode == TlsMode::Optional,
            "plaintext clients would bypass the required certificate; remove `mode: optional` from \
             `tls`, or set `client_certificate: { mode: optional }`",
        );
        validate_subject_names(subject_alt_names, at.field("subject_alt_names"));
        at.field("x_forwarded_client_cert").reject_if(
            !is_http && *x_forwarded_client_cert != ForwardedClientCert::default(),
            "applies only to http listeners; remove it",
        );
    }

    fn compile(&self, secrets: &dyn SecretLookup) -> Option<ClientCertificate> {
        let Self {
            trusted_ca,
            mode,
            subject_alt_names,
            x_forwarded_client_cert,
        } = self;
        Some(ClientCertificate {
            trusted_ca: trusted_ca.compile(secrets)?,
            is_optional: *mode == ClientCertificateMode::Optional,
            subject_alt_names: boxed_strings(subject_alt_names),
            forwarded: *x_forwarded_client_cert,
        })
    }
}

/// The compiled TLS settings of a listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerTls {
    /// Whether plaintext connections are served too.
    pub is_optional: bool,
    /// At least one certificate. The first is served when the SNI matches none.
    pub certificates: Box<[CertificateSource]>,
    /// Whether such clients are rejected instead.
    pub strict_sni: bool,
    /// Client certificate verification, if enabled.
    pub client: Option<ClientCertificate>,
    /// The minimum TLS version.
    pub minimum_version: TlsVersion,
    /// The ALPN protocols in order of preference; empty disables ALPN.
    pub alpn: Box<[Box<str>]>,
    /// The handshake timeout.
    pub handshake_timeout: Duration,
}

/// The requirements for client certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientCertificate {
    /// The CAs that issue client certificates.
    pub trusted_ca: CaSource,
    /// Whether clients without a certificate are accepted.
    pub is_optional: bool,
    /// The certificate must have one of these names, unless the list is empty.
    pub subject_alt_names: Box<[Box<str>]>,
    /// How the certificate is reported to upstreams.
    pub forwarded: ForwardedClientCert,
}

/// How `x-forwarded-client-cert` is forwarded to upstreams.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ForwardedClientCert {
    /// Remove the header.
    #[default]
    Sanitize,
    /// Replace the header with the details of the client's certificate.
    Set,
    /// The client is a trusted proxy: append its certificate to the header that it sent.
    Append,
    /// The client is a trusted proxy: forward its header unchanged.
    Forward,
}
