//! TLS termination and client certificates: the `tls` field of a listener.

use std::fmt;
use std::time::Duration;

use proxy_syntax::decode::Keyword;
use schemars::JsonSchema;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::managed::{AcmeSpec, IssuerKind, ListenerIssuer};
use super::{
    CaSource, CertificateSource, CertificateSpec, HTTP_ALPN, SecretLookup, SecretReference,
    TlsVersion, boxed_strings, validate_subject_names,
};
use crate::validation::Validator;
use crate::value::is_default;
use crate::value::name::Name;
use crate::value::tls::{AlpnName, SubjectName, TrustedCa};
use crate::value::units::Time;
use crate::value::url::HttpUrl;

const CERTIFICATES_MAX: usize = 1024;
/// Long enough for a slow client, and short enough to limit idle handshakes from attackers.
const DEFAULT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Names that old clients and load balancers offer instead of `http/1.1`. nginx accepts the same.
const OLD_HTTP_ALPN: &[&str] = &["http/1.0", "http/0.9"];

/// TLS termination.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema)]
#[schemars(untagged)]
pub enum ListenerTlsSpec {
    /// Managed certificates, and the defaults of all other settings.
    Issuer(IssuerKind),
    /// All settings.
    Fields(ListenerTlsFields),
}

/// The long form of a listener's `tls`. When the requirements for clients are tightened, existing connections are
/// drained within the `drain_timeout` of Defaults. Replacing the listener's own certificates drains
/// nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListenerTlsFields {
    /// The certificates, each the name of a Secret or a pair of files on the node. A client gets
    /// the one that matches its SNI exactly, then one with a matching wildcard, then a managed one,
    /// then the first in the list. Changes are picked up without a restart. Required unless
    /// `issuer` is set.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<CertificateSpec>,
    /// For `http`: obtains and renews a certificate for each domain of the listener's virtual
    /// hosts.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<IssuerKind>,
    /// For `issuer: auto`: replaces fields of the `acme` of Defaults. With another `directory`,
    /// `trusted_ca` and `external_account` are not inherited.
    ///
    /// Default: from Defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acme: Option<Box<AcmeSpec>>,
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
    /// The settings in the long form.
    pub fn fields(&self) -> &ListenerTlsFields {
        static AUTO: ListenerTlsFields = ListenerTlsFields::issued_by(IssuerKind::Auto);
        static INTERNAL: ListenerTlsFields = ListenerTlsFields::issued_by(IssuerKind::Internal);
        match self {
            Self::Issuer(IssuerKind::Auto) => &AUTO,
            Self::Issuer(IssuerKind::Internal) => &INTERNAL,
            Self::Fields(fields) => fields,
        }
    }
}

impl Serialize for ListenerTlsSpec {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Issuer(kind) => kind.serialize(out),
            Self::Fields(fields) => fields.serialize(out),
        }
    }
}

impl<'de> Deserialize<'de> for ListenerTlsSpec {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct ShortOrLong {
            is_lenient: bool,
        }

        impl<'de> Visitor<'de> for ShortOrLong {
            type Value = ListenerTlsSpec;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("`auto`, `internal`, or a map of fields")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<ListenerTlsSpec, E> {
                let kind = IssuerKind::deserialize(Keyword::<E>::new(text, self.is_lenient));
                kind.map(ListenerTlsSpec::Issuer).map_err(|_| {
                    E::custom(format_args!(
                        "unknown value `{text}`; write `tls: auto`, `tls: internal` or \
                         `tls: {{ certificates: [NAME] }}`, or leave `tls` out for plain text"
                    ))
                })
            }

            fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<ListenerTlsSpec, A::Error> {
                let fields = ListenerTlsFields::deserialize(MapAccessDeserializer::new(input))?;
                // Canonicalize to the short form where possible.
                let short = fields.issuer.map(ListenerTlsSpec::Issuer);
                let short = short.filter(|short| *short.fields() == fields);
                Ok(short.unwrap_or(ListenerTlsSpec::Fields(fields)))
            }
        }

        let is_lenient = input.is_human_readable();
        input.deserialize_any(ShortOrLong { is_lenient })
    }
}

impl ListenerTlsFields {
    const fn issued_by(kind: IssuerKind) -> Self {
        Self {
            certificates: Vec::new(),
            issuer: Some(kind),
            acme: None,
            mode: TlsMode::Required,
            strict_sni: false,
            client_certificate: None,
            minimum_version: None,
            alpn: None,
            handshake_timeout: None,
        }
    }

    pub(crate) fn validate(&self, is_http: bool, at: Validator<'_>) {
        let Self {
            certificates,
            issuer,
            acme,
            mode,
            strict_sni: _,
            client_certificate,
            minimum_version: _,
            alpn,
            handshake_timeout,
        } = self;
        let at_certificates = at.field("certificates");
        at_certificates.reject_if(
            certificates.is_empty() && issuer.is_none(),
            "the list is empty or missing; add a certificate, or set `issuer`",
        );
        at.reject_if(
            issuer.is_some() && !is_http,
            "managed certificates are for the virtual hosts of an http listener; use \
             `certificates`",
        );
        if let Some(acme) = acme {
            at.field("acme").reject_if(
                *issuer != Some(IssuerKind::Auto),
                "applies only with `issuer: auto`; set that, or remove the field",
            );
            acme.validate(at.field("acme"));
        }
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

    /// Omits the certificates that are not wanted.
    pub(crate) fn secrets(
        &self,
        is_wanted: impl Fn(&Name) -> bool,
    ) -> impl Iterator<Item = SecretReference<'_>> {
        let certificates = self.certificates.iter().enumerate();
        let certificates = certificates
            .filter(move |(_, spec)| spec.secret_name().is_some_and(&is_wanted))
            .filter_map(|(index, spec)| spec.secret(format!("tls.certificates[{index}]")));
        let path = "tls.client_certificate.trusted_ca";
        let client = self.client_certificate.as_ref();
        certificates
            .chain(client.and_then(|client| client.trusted_ca.secret(path.to_owned())))
            .chain(self.acme.as_ref().and_then(|acme| acme.secret("tls.acme")))
    }

    /// `None` if a Secret is missing. `acme_directory` is that of the Defaults. `earlier` was
    /// compiled from the same fields, and supplies the certificates that have not changed.
    pub(crate) fn compile(
        &self,
        is_http: bool,
        acme_directory: Option<&HttpUrl>,
        secrets: &dyn SecretLookup,
        earlier: Option<&ListenerTls>,
    ) -> Option<ListenerTls> {
        let Self {
            certificates,
            issuer,
            acme,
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
        let certificates = certificates.iter().enumerate().map(|(index, spec)| {
            let is_unchanged = || spec.secret_name().is_none_or(|it| !secrets.has_changed(it));
            match earlier {
                Some(earlier) if is_unchanged() => earlier.certificates.get(index).cloned(),
                _ => spec.compile(secrets),
            }
        });
        let directory = || AcmeSpec::directory_or(acme.as_deref(), acme_directory);
        Some(ListenerTls {
            issuer: issuer.map(|kind| ListenerIssuer::new(kind, &directory())),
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
    /// The issuer of managed certificates, if the listener has them.
    pub issuer: Option<ListenerIssuer>,
    /// At least one, unless there is an issuer. The first is served when the SNI matches none.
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
