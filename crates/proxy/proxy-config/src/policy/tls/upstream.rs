//! TLS to endpoints: the `tls` field of a cluster.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    CaSource, CertificateSource, CertificateSpec, HTTP_ALPN, SecretLookup, SecretReference,
    TlsVersion, boxed_strings, validate_subject_names,
};
use crate::policy::upstream_http::UpstreamHttp;
use crate::validation::Validator;
use crate::value::is_default;
use crate::value::tls::{AlpnName, Fingerprint, SubjectName, TrustedCa, is_host_name};

const PINS_MAX: usize = 1024;

/// TLS to a cluster's endpoints. Their certificates are always verified.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterTlsSpec {
    /// The trusted CAs: a PEM file or the name of a Secret.
    ///
    /// Default: the system's CAs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_ca: Option<TrustedCa>,
    /// The server name to send, which the certificate must also match.
    ///
    /// Default: the endpoint's hostname, or else its address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sni: Option<String>,
    /// Uses the host of each forwarded request as the server name, which the certificate must
    /// match. Connections are then pooled per host. Health checks use their `host`.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub auto_sni: bool,
    /// The certificate must have one of these names.
    ///
    /// Default: the server name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subject_alt_names: Vec<SubjectName>,
    /// Trusts exactly these certificates instead of a CA, for example self-signed ones without a
    /// usable name. Their issuer, names, dates and X.509 version are not checked. Print a
    /// fingerprint with `openssl x509 -noout -fingerprint -sha256 -in FILE`; list the old and the
    /// new one while a certificate is replaced. Cannot be combined with `trusted_ca` or
    /// `subject_alt_names`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pinned_sha256: Vec<Fingerprint>,
    /// The client certificate to present: a Secret or a pair of files.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateSpec>,
    /// The minimum TLS version.
    ///
    /// Default: `TLSv1_2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub minimum_version: Option<TlsVersion>,
    /// The ALPN protocols, in order of preference. Requests always use the cluster's `http`
    /// version, so `h2` with `http: h1` is only for clusters behind a `tcp` listener.
    ///
    /// Default: follows `http`; none for `h1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alpn: Option<Vec<AlpnName>>,
}

impl ClusterTlsSpec {
    pub(crate) fn validate(&self, http: UpstreamHttp, has_unix_socket: bool, at: Validator<'_>) {
        let Self {
            trusted_ca,
            sni,
            auto_sni,
            subject_alt_names,
            pinned_sha256,
            certificate: _,
            minimum_version: _,
            alpn,
        } = self;
        if let Some(sni) = sni {
            at.field("sni").reject_if(
                !is_host_name(sni),
                "not a host name; set one such as api.example.com, without a port, or remove it to \
                 verify the endpoint's address",
            );
            at.field("sni")
                .reject_if(*auto_sni, "conflicts with `auto_sni`; keep one of them");
        }
        validate_subject_names(subject_alt_names, at.field("subject_alt_names"));
        at.field("alpn").unique(alpn.iter().flatten());
        let at_pins = at.field("pinned_sha256");
        at_pins.unique(pinned_sha256);
        at_pins.max_entries(pinned_sha256.len(), PINS_MAX, "use `trusted_ca` instead");
        for (field, is_set) in [
            ("trusted_ca", trusted_ca.is_some()),
            ("subject_alt_names", !subject_alt_names.is_empty()),
        ] {
            at_pins.reject_if(
                is_set && !pinned_sha256.is_empty(),
                format_args!(
                    "`{field}` has no effect on pinned certificates; remove one of the two"
                ),
            );
        }
        if let Some(alpn) = alpn {
            at.field("alpn").reject_if(
                http == UpstreamHttp::H2 && alpn.iter().all(|name| name.as_str() != "h2"),
                "`http: h2` requires h2 in ALPN; add h2, or remove this field",
            );
        }
        at.field("sni").reject_if(
            has_unix_socket && sni.is_none() && !auto_sni && subject_alt_names.is_empty(),
            "a Unix socket has no name to verify the certificate against; set one",
        );
    }

    pub(crate) fn secrets(&self) -> impl Iterator<Item = SecretReference<'_>> {
        let certificate = self.certificate.iter();
        let certificate = certificate.filter_map(|spec| spec.secret("tls.certificate".to_owned()));
        let trusted_ca = self.trusted_ca.as_ref();
        certificate.chain(trusted_ca.and_then(|ca| ca.secret("tls.trusted_ca".to_owned())))
    }

    /// `None` if a Secret is missing.
    pub(crate) fn compile(
        &self,
        http: UpstreamHttp,
        secrets: &dyn SecretLookup,
    ) -> Option<ClusterTls> {
        let Self {
            trusted_ca,
            sni,
            auto_sni,
            subject_alt_names,
            pinned_sha256,
            certificate,
            minimum_version,
            alpn,
        } = self;
        Some(ClusterTls {
            trusted_ca: match trusted_ca {
                Some(spec) => Some(spec.compile(secrets)?),
                None => None,
            },
            sni: sni.as_ref().map(|name| name.to_ascii_lowercase().into()),
            auto_sni: *auto_sni,
            subject_alt_names: boxed_strings(subject_alt_names),
            pinned_sha256: boxed_strings(pinned_sha256),
            certificate: match certificate {
                Some(spec) => Some(spec.compile(secrets)?),
                None => None,
            },
            minimum_version: minimum_version.unwrap_or_default(),
            alpn: match (alpn, http) {
                (Some(names), _) => boxed_strings(names),
                (None, UpstreamHttp::H1) => Box::default(),
                (None, UpstreamHttp::H2) => boxed_strings(&["h2"]),
                (None, UpstreamHttp::Auto) => boxed_strings(HTTP_ALPN),
            },
        })
    }
}

/// The compiled TLS settings of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterTls {
    /// The trusted CAs; `None` uses the system's.
    pub trusted_ca: Option<CaSource>,
    /// The server name; `None` uses the endpoint's hostname or address.
    pub sni: Option<Box<str>>,
    /// Whether the server name is the host of each request.
    pub auto_sni: bool,
    /// The certificate must have one of these names; if empty, it must match the server name.
    pub subject_alt_names: Box<[Box<str>]>,
    /// SHA-256 fingerprints in lower-case hexadecimal. If there are any, exactly these certificates
    /// are trusted, without a check of issuer, names or dates.
    pub pinned_sha256: Box<[Box<str>]>,
    /// The client certificate, if any.
    pub certificate: Option<CertificateSource>,
    /// The minimum TLS version.
    pub minimum_version: TlsVersion,
    /// The ALPN protocols in order of preference; empty disables ALPN.
    pub alpn: Box<[Box<str>]>,
}
