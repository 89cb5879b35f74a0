//! Values in TLS settings: file paths, subject alternative names and ALPN protocols.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use super::{ValueError, text_form};
use crate::value::host::normalize_host;
use crate::value::name::Name;

/// The longest path of a file, and the longest name in a certificate.
const TEXT_BYTES_MAX: usize = 4096;
/// What ALPN can carry (RFC 7301, 3.1).
const ALPN_BYTES_MAX: usize = 255;

macro_rules! text {
    ($type:ident) => {
        impl $type {
            /// The text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

/// The absolute path of a file on the node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FilePath(Box<str>);

text!(FilePath);

impl FromStr for FilePath {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let is_path = text.len() > 1 && text.starts_with('/') && !text.ends_with('/');
        if is_path && text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control) {
            return Ok(Self(text.into()));
        }
        Err(ValueError(format!(
            "{text:?} is not an absolute file path; write a path such as /etc/skein/edge.pem"
        )))
    }
}

text_form!(
    FilePath,
    "The absolute path of a file on the node.",
    "^/.*[^/]$"
);

/// The source of trusted CAs: a file on the node, or a Secret.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum TrustedCa {
    /// A file. Its path starts with `/`.
    File(FilePath),
    /// A Secret in the same namespace. Its name never starts with `/`.
    Secret(Name),
}

impl fmt::Display for TrustedCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.fmt(f),
            Self::Secret(name) => name.fmt(f),
        }
    }
}

impl FromStr for TrustedCa {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        if text.starts_with('/') {
            return text.parse().map(Self::File);
        }
        text.parse().map(Self::Secret).map_err(|_| {
            ValueError(format!(
                "{text:?} is neither a file nor a Secret; write an absolute path such as \
                 /etc/skein/ca.pem, or the name of a Secret in this namespace"
            ))
        })
    }
}

text_form!(
    TrustedCa,
    "The absolute path of a PEM file with CAs, or the name of a Secret.",
    "^(/.*[^/]|[A-Za-z0-9][A-Za-z0-9_.-]{0,62})$"
);

/// A subject alternative name: a host, an IP address, or a URI that may end with `*`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubjectName(Box<str>);

text!(SubjectName);

impl FromStr for SubjectName {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let visible = text.len() <= TEXT_BYTES_MAX && text.bytes().all(|b| b.is_ascii_graphic());
        let is_uri = text.split_once("://").is_some_and(|(scheme, rest)| {
            let rest = rest.strip_suffix('*').unwrap_or(rest);
            !scheme.is_empty() && !rest.is_empty() && !rest.contains('*')
        });
        let is_name = || text.parse::<IpAddr>().is_ok() || is_host_name(text);
        if visible && (is_uri || is_name()) {
            return Ok(Self(text.into()));
        }
        Err(ValueError(format!(
            "{text:?} is not a subject alternative name; write a host, an IP address, or a URI \
             such as spiffe://mesh/shop or spiffe://mesh/*"
        )))
    }
}

text_form!(
    SubjectName,
    "A host, an IP address, or a URI, which may end with `*`.",
    "^[!-~]+$"
);

/// Whether `text` is a host name rather than an IP address.
pub(crate) fn is_host_name(text: &str) -> bool {
    text.parse::<IpAddr>().is_err()
        && !text.contains(['*', ':', '['])
        && normalize_host(text).is_ok_and(|host| !host.is_empty())
}

/// An ALPN protocol name, such as `http/1.1`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AlpnName(Box<str>);

text!(AlpnName);

impl FromStr for AlpnName {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let visible = text.bytes().all(|byte| byte.is_ascii_graphic());
        if visible && (1..=ALPN_BYTES_MAX).contains(&text.len()) {
            return Ok(Self(text.into()));
        }
        Err(ValueError(format!(
            "{text:?} is not a protocol name; write one such as h2 or http/1.1"
        )))
    }
}

text_form!(AlpnName, "An ALPN protocol name.", "^[!-~]+$");
/// The SHA-256 fingerprint of a certificate, in lower-case hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint(Box<str>);

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for Fingerprint {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let text = text.trim().to_ascii_lowercase();
        let digits = text.strip_prefix("sha256 fingerprint=").unwrap_or(&text);
        let digits = digits.replace(':', "");
        if digits.len() == 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(Self(digits.into()));
        }
        let error = "not a SHA-256 fingerprint, which has 64 hexadecimal digits; print it with \
                     `openssl x509 -noout -fingerprint -sha256 -in FILE`";
        Err(ValueError(error.into()))
    }
}

text_form!(
    Fingerprint,
    "The SHA-256 fingerprint of a certificate: 64 hexadecimal digits, with or without colons.",
    "^((sha|SHA)256 Fingerprint=)?([0-9A-Fa-f]{2}:?){32}$"
);
