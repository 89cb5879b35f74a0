//! Managed certificates: their issuers, and the names that each issuer can certify.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

pub use model::ChallengeType;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::acme_dns::{AcmeDns, AcmeDnsSpec};
use super::{CaSource, SecretReference};
use crate::validation::Validator;
use crate::value::dns_name::is_name;
use crate::value::host::Domain;
use crate::value::tls::{FilePath, TrustedCa};
use crate::value::url::HttpUrl;

/// The id of the issuer of `tls: internal`.
pub const INTERNAL_ISSUER: &str = "internal";
const DEFAULT_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// The longest address that SMTP carries (RFC 5321, 4.5.3.1.3).
const EMAIL_BYTES_MAX: usize = 254;
const KEY_ID_BYTES_MAX: usize = 1024;

/// The issuer of the certificates that the mesh obtains and renews for a listener's virtual hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum IssuerKind {
    /// An ACME CA: Let's Encrypt, unless `acme` names another. Using it accepts the CA's terms of
    /// service. It certifies exact DNS names, and with `acme.dns` also `*.x`.
    Auto,
    /// A private root that the mesh keeps, which clients must be given. It also certifies `*.x`
    /// and IP addresses.
    Internal,
}

/// The ACME CA of `tls: auto`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AcmeSpec {
    /// The URL of the CA's directory. It must be `https`, except on a loopback address.
    ///
    /// Default: `https://acme-v02.api.letsencrypt.org/directory`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<HttpUrl>,
    /// The contact address of the account.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
    /// The CAs that verify the directory's own certificate: a PEM file on every server, or the name
    /// of a Secret.
    ///
    /// Default: the system's CAs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_ca: Option<TrustedCa>,
    /// External account binding (EAB), for a CA that requires an existing account.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_account: Option<ExternalAccountSpec>,
    /// The challenge types to try, in order, for the names that `dns` does not cover.
    ///
    /// Default: both; `http-01` first if a plaintext listener is likely to receive port 80.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub challenges: Option<Vec<ChallengeType>>,
    /// Validates names by the DNS-01 challenge, which wildcards require.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns: Option<AcmeDnsSpec>,
    /// One of the certificate profiles in the CA's directory, such as `shortlived`. A change applies
    /// from each certificate's next order.
    ///
    /// Default: the CA chooses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub profile: Option<String>,
}

/// The credentials that bind an ACME account to an account at the CA (RFC 8555, 7.3.4).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExternalAccountSpec {
    /// The key id from the CA.
    pub key_id: String,
    /// A file on every server with the HMAC key from the CA, in base64url.
    pub key_file: FilePath,
}

impl AcmeSpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let Self {
            directory,
            email,
            trusted_ca: _,
            external_account,
            challenges,
            dns,
            profile,
        } = self;
        at.field("profile").reject_if(
            profile
                .as_ref()
                .is_some_and(|it| it.is_empty() || it.contains(char::is_control)),
            "invalid profile; write a name that the CA lists, such as shortlived",
        );
        if let Some(dns) = dns {
            dns.validate(at.field("dns"));
        }
        let is_exposed = |url: &HttpUrl| !url.is_https() && !is_loopback(url);
        at.field("directory").reject_if(
            directory.as_ref().is_some_and(is_exposed),
            "ACME requires TLS; use an https:// URL",
        );
        at.field("email").reject_if(
            email.as_deref().is_some_and(|email| !is_email(email)),
            "invalid email address; write one such as ops@example.com",
        );
        if let Some(ExternalAccountSpec { key_id, .. }) = external_account {
            at.field("external_account").field("key_id").reject_if(
                !(1..=KEY_ID_BYTES_MAX).contains(&key_id.len())
                    || key_id.contains(char::is_control),
                "invalid key id; copy it from your account at the CA",
            );
        }
        at.field("challenges").reject_if(
            challenges.as_ref().is_some_and(Vec::is_empty),
            "the list is empty; add http-01 or tls-alpn-01, or remove the field",
        );
        at.field("challenges").unique(challenges.iter().flatten());
    }

    /// The Secret that `trusted_ca` names. `path` is that of these settings.
    pub(crate) fn secret(&self, path: &str) -> Option<SecretReference<'_>> {
        let trusted_ca = self.trusted_ca.as_ref()?;
        trusted_ca.secret(format!("{path}.trusted_ca"))
    }

    /// The configured directory, or else the default.
    pub(crate) fn directory_or(own: Option<&Self>, inherited: Option<&HttpUrl>) -> HttpUrl {
        let configured = own.and_then(|own| own.directory.as_ref()).or(inherited);
        let default = || DEFAULT_DIRECTORY.parse().expect("the URL is valid");
        configured.cloned().unwrap_or_else(default)
    }
}

fn is_loopback(url: &HttpUrl) -> bool {
    let host = url.uri().host().unwrap_or_default();
    host == "localhost" || ip_address(host).is_some_and(|ip| ip.is_loopback())
}

/// Whether `text` is one address that needs no escaping in a `mailto:` URL (RFC 8555, 7.3).
fn is_email(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_+'=".contains(&byte);
    text.len() <= EMAIL_BYTES_MAX
        && text.split_once('@').is_some_and(|(local, domain)| {
            !local.is_empty() && local.bytes().all(is_plain) && is_name(domain)
        })
}

/// The address that a host stands for. An IPv6 address is in brackets.
fn ip_address(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

impl IssuerKind {
    /// The name in the certificate for `domain`, or the reason that this issuer has none for it.
    pub(crate) fn certified_name(
        self,
        domain: &Domain,
        dns: Option<&AcmeDnsSpec>,
    ) -> Result<String, &'static str> {
        let is_host_name = |name: &str| is_name(name) && !name.contains('_');
        match (domain, self) {
            (Domain::Any | Domain::Prefix(_), _) => Err("no certificate can match this pattern"),
            (Domain::Suffix(suffix), Self::Auto) if !dns.is_some_and(|it| it.covers(suffix)) => {
                Err("ACME issues wildcards only by DNS-01, which `acme.dns` does not enable for it")
            }
            (Domain::Suffix(suffix), _) if is_host_name(&suffix[1..]) => Ok(format!("*{suffix}")),
            (Domain::Exact(name), _) if is_host_name(name) => Ok(name.to_string()),
            (Domain::Exact(name) | Domain::Suffix(name), _) => match (ip_address(name), self) {
                (Some(ip), Self::Internal) => Ok(ip.to_string()),
                (Some(_), Self::Auto) => Err("ACME is not supported for IP addresses"),
                (None, _) => Err("it is not a valid host name"),
            },
        }
    }
}

/// The domain that a name in a certificate stands for.
pub(crate) fn certified_domain(name: &str) -> Domain {
    match name.strip_prefix('*') {
        Some(suffix) => Domain::Suffix(suffix.into()),
        None if name.contains(':') => Domain::Exact(format!("[{name}]").into()),
        None => Domain::Exact(name.into()),
    }
}

/// The issuer of a listener's managed certificates, as far as the proxy needs to know it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerIssuer {
    /// The kind of issuer.
    pub kind: IssuerKind,
    /// As [`Issuer::id`].
    pub id: Arc<str>,
}

impl ListenerIssuer {
    pub(crate) fn new(kind: IssuerKind, directory: &HttpUrl) -> Self {
        let id = match kind {
            IssuerKind::Auto => directory_id(directory),
            IssuerKind::Internal => INTERNAL_ISSUER.into(),
        };
        Self { kind, id }
    }

    /// Whether a certificate from the issuer with the id `other` may be served until this one has
    /// issued its own. Only ACME CAs replace each other.
    pub fn can_fall_back_to(&self, other: &str) -> bool {
        self.kind == IssuerKind::Auto && other != INTERNAL_ISSUER
    }
}

impl fmt::Display for ListenerIssuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "managed (issuer {})", self.id)
    }
}

/// The host is for people to read, and the digest tells two directories on one host apart.
fn directory_id(directory: &HttpUrl) -> Arc<str> {
    let uri = directory.uri();
    let host = uri.host().unwrap_or_default().to_ascii_lowercase();
    let host = host.trim_matches(['[', ']']).replace(':', "-");
    let digest = Sha256::digest(uri.to_string());
    let prefix = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
    format!("{host}-{prefix:08x}").into()
}

/// Identifies a managed certificate.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CertificateId {
    /// As [`Issuer::id`].
    pub issuer: Arc<str>,
    /// The only name in the certificate: a DNS name, `*.x`, or an IP address without brackets.
    pub host: Arc<str>,
}

/// The issuer of a managed certificate, with everything that an order needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Issuer {
    /// The mesh's root for `tls: internal`.
    Internal,
    /// An ACME CA.
    Acme(Arc<AcmeIssuer>),
}

impl Issuer {
    /// A name without slashes that depends only on the directory, so that certificates outlive a
    /// change of the other settings.
    pub fn id(&self) -> Arc<str> {
        match self {
            Self::Internal => INTERNAL_ISSUER.into(),
            Self::Acme(acme) => directory_id(&acme.directory),
        }
    }
}

/// The effective ACME settings of a listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcmeIssuer {
    /// The URL of the CA's directory.
    pub directory: HttpUrl,
    /// The account's contact address.
    pub email: Option<Box<str>>,
    /// The CAs that verify the directory; `None` for the system's.
    pub trusted_ca: Option<CaSource>,
    /// The external account binding, if any.
    pub external_account: Option<ExternalAccount>,
    /// The challenge types to try, in order. Never empty.
    pub challenges: Box<[ChallengeType]>,
    /// DNS-01, which replaces `challenges` for the names that it covers.
    pub dns: Option<AcmeDns>,
    /// The certificate profile to order.
    pub profile: Option<Box<str>>,
}

/// The credentials of an external account binding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalAccount {
    /// The key id.
    pub key_id: Box<str>,
    /// The path of a file with the HMAC key in base64url.
    pub key_file: Box<str>,
}
