//! SNI patterns.

use std::fmt;
use std::str::FromStr;

use super::{ValueError, text_form};
use crate::value::host::{Domain, require_ascii};
use crate::value::tls::is_host_name;

/// A TLS server name, or `*.name` for its subdomains.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServerName(Domain);

impl ServerName {
    /// The host pattern.
    pub fn domain(&self) -> &Domain {
        &self.0
    }
}

impl FromStr for ServerName {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        require_ascii(text)?;
        let name = text.strip_prefix("*.").unwrap_or(text);
        match Domain::parse(text) {
            Ok(domain @ (Domain::Exact(_) | Domain::Suffix(_))) if is_host_name(name) => {
                Ok(Self(domain))
            }
            _ => Err(ValueError::new(format!(
                "{text:?} is not a valid server name; write shop.example.com or *.example.com, \
                 or omit `server_names` to match all names"
            ))),
        }
    }
}

impl fmt::Display for ServerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

text_form!(
    ServerName,
    "A host name, or `*.name` for its subdomains.",
    "^(\\*\\.)?[^*:/\\[\\]]+$"
);
