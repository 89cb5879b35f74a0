//! Values that appear in HTTP messages: paths, methods, headers, hosts and protocol names.
//!
//! Each is safe to write into a message head unchanged.

use std::fmt;
use std::str::FromStr;

use super::{ValueError, text_form};
use crate::value::host::normalize_host;
use crate::value::path::{EscapedSlashes, normalize_path};

/// The maximum length of a route or health check path.
const PATH_BYTES_MAX: usize = 4096;
/// The longest value of a header that config sets.
const VALUE_BYTES_MAX: usize = 4096;
/// The longest name of a protocol.
const NAME_BYTES_MAX: usize = 64;
/// Protocols that are negotiated per connection and cannot be proxied.
const HOP_BY_HOP: [&str; 4] = ["h2", "h2c", "http", "tls"];
/// A path to match. It starts with `/`, has no query, and is normalized; otherwise it could never
/// match.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PathText(Box<str>);

impl PathText {
    /// The path.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for PathText {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        if text.len() > PATH_BYTES_MAX {
            let text = format!("the path is longer than {PATH_BYTES_MAX} bytes; shorten it");
            return Err(ValueError(text));
        }
        // `%2F` is allowed, because it matches under `escaped_slashes: keep`.
        let error = match normalize_path(text, EscapedSlashes::Keep) {
            Ok(normal) if *normal == *text => return Ok(Self(text.into())),
            Ok(normal) => format!(
                "{text:?} never matches, because request paths are normalized first; write \
                 {normal:?}"
            ),
            Err(error) => format!("{text:?} is not a path: {error}; write it as /like/this"),
        };
        Err(ValueError(error))
    }
}

impl fmt::Display for PathText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_form!(
    PathText,
    "A path, starting with `/`, without a query.",
    "^/[^?#]*$"
);

/// The path of an HTTP health check, with an optional query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthCheckPath(Box<str>);

impl HealthCheckPath {
    /// The path and query.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for HealthCheckPath {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let visible = text
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b'#');
        if text.starts_with('/') && visible && text.len() <= PATH_BYTES_MAX {
            return Ok(Self(text.into()));
        }
        Err(ValueError(format!(
            "{text:?} is not a health check path; write it as /like/this"
        )))
    }
}

impl fmt::Display for HealthCheckPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_form!(HealthCheckPath, "A path, starting with `/`.", "^/[^#]*$");

/// An HTTP method, in upper case however it was written.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Method(Box<str>);

impl Method {
    /// The method.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Method {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        if (1..=32).contains(&text.len()) && text.bytes().all(is_token) {
            return Ok(Self(text.to_ascii_uppercase().into()));
        }
        Err(ValueError(format!(
            "{text:?} is not a method; write one word, such as GET"
        )))
    }
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_form!(
    Method,
    "An HTTP method, such as GET.",
    "^\\S+$",
    stored = |text| !text.bytes().any(|byte| byte.is_ascii_lowercase())
);

/// The name of a header, in lower case however it was written.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HeaderName(Box<str>);

impl HeaderName {
    /// The name, in lower case.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for HeaderName {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        if !text.is_empty() && text.len() <= 256 && text.bytes().all(is_token) {
            return Ok(Self(text.to_ascii_lowercase().into()));
        }
        let error = "is not a header name; use letters, digits and `-`, such as x-tenant";
        Err(ValueError(format!("{text:?} {error}")))
    }
}

impl fmt::Display for HeaderName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_form!(
    HeaderName,
    "The name of a header.",
    "^[!#$%&'*+.^_`|~0-9A-Za-z-]+$"
);

impl HeaderName {
    /// The same name as the `http` crate's type. Both are lower-case tokens, so this never fails.
    pub(crate) fn to_http(&self) -> Option<http::HeaderName> {
        http::HeaderName::from_bytes(self.0.as_bytes()).ok()
    }
}

/// A gRPC method as `package.Service/Method`, or a whole service as `package.Service`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GrpcName(Box<str>);

impl GrpcName {
    /// The name.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this names a method rather than a service.
    pub fn is_method(&self) -> bool {
        self.0.contains('/')
    }
}

impl FromStr for GrpcName {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let is_name = |name: &str| {
            let part = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
            !name.is_empty() && name.bytes().all(part)
        };
        let (service, method) = match text.split_once('/') {
            Some((service, method)) => (service, Some(method)),
            None => (text, None),
        };
        if service.split('.').all(is_name) && method.is_none_or(is_name) && text.len() <= 1024 {
            return Ok(Self(text.into()));
        }
        Err(ValueError(format!(
            "{text:?} is not a gRPC method; write it as package.Service/Method, or \
             package.Service for a whole service"
        )))
    }
}

impl fmt::Display for GrpcName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_form!(
    GrpcName,
    "A gRPC method as `package.Service/Method`, or a whole service as `package.Service`.",
    "^[A-Za-z0-9_.]+(/[A-Za-z0-9_]+)?$"
);
/// The value of a header: visible characters, spaces and tabs between them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeaderText(Box<str>);

impl HeaderText {
    /// The value.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for HeaderText {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let is_valid = |byte: u8| byte.is_ascii_graphic() || byte == b' ' || byte == b'\t';
        if text.bytes().all(is_valid) && text.trim() == text && text.len() <= VALUE_BYTES_MAX {
            return Ok(Self(text.into()));
        }
        Err(ValueError(format!(
            "{text:?} is not a valid header value; use at most {VALUE_BYTES_MAX} visible ASCII \
             characters, without leading or trailing spaces"
        )))
    }
}

impl fmt::Display for HeaderText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_form!(
    HeaderText,
    "The value of a header.",
    "^([!-~]([\\t -~]*[!-~])?)?$"
);

/// A host with an optional port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPort(Box<str>);

impl HostPort {
    /// The host and its port.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for HostPort {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        match normalize_host(text) {
            Ok(_) if !text.contains('*') && !text.ends_with(':') => Ok(Self(text.into())),
            Ok(_) => Err(ValueError(format!(
                "{text:?} is not a single host; write shop.example.com or shop.example.com:8443"
            ))),
            Err(error) => Err(ValueError(format!(
                "{text:?} is not a host: {error}; write shop.example.com or shop.example.com:8443"
            ))),
        }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_form!(HostPort, "A host with an optional port.", "^[^/@* ]+$");

/// The name of a protocol in `Upgrade` (RFC 9110, 7.8), in lower case.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct UpgradeName(Box<str>);

impl UpgradeName {
    /// The name, in lower case.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for UpgradeName {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let is_name = |part: &str| !part.is_empty() && part.bytes().all(is_token);
        let (name, version) = match text.split_once('/') {
            Some((name, version)) => (name, Some(version)),
            None => (text, None),
        };
        if !is_name(name) || !version.is_none_or(is_name) || text.len() > NAME_BYTES_MAX {
            return Err(ValueError(format!(
                "{text:?} is not a protocol name; write websocket, connect, or a name such as \
                 spdy/3.1"
            )));
        }
        let lower = text.to_ascii_lowercase();
        let name = lower.split('/').next().unwrap_or_default();
        if HOP_BY_HOP.contains(&name) {
            return Err(ValueError(format!(
                "`{text}` is negotiated per connection and cannot be proxied; remove it"
            )));
        }
        Ok(Self(lower.into()))
    }
}

impl fmt::Display for UpgradeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_form!(
    UpgradeName,
    "An upgrade protocol such as `websocket`, or `connect` for the CONNECT method.",
    "^[!#$%&'*+.^_`|~0-9A-Za-z-]+(/[!#$%&'*+.^_`|~0-9A-Za-z-]+)?$"
);
/// RFC 9110, 5.6.2.
pub(crate) fn is_token(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}
/// Whether two names are the same to a server that treats `_` as `-`.
pub fn is_lookalike_of(name: &str, other: &str) -> bool {
    let plain = |byte| if byte == b'_' { b'-' } else { byte };
    name.len() == other.len() && name.bytes().map(plain).eq(other.bytes().map(plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_values_that_could_inject_a_header() {
        for bad in [
            "a\r\nb: c",
            "a\nb",
            "a\0",
            " a",
            "a ",
            "é",
            &"a".repeat(4097),
        ] {
            assert!(bad.parse::<HeaderText>().is_err(), "{bad:?}");
        }
        for good in ["", "a", "max-age=1; \t x"] {
            assert_eq!(good.parse::<HeaderText>().unwrap().as_str(), good);
        }
        for bad in ["a\r\nb", "a b", "user@a", "a/b", "*", "a:", "a:x", ""] {
            assert!(bad.parse::<HostPort>().is_err(), "{bad:?}");
        }
        for bad in [
            "", "a b", "a,b", "a\r\nb", "/1", "a/", "a/b/c", "H2C", "TLS/1.2", "HTTP/2.0",
        ] {
            assert!(bad.parse::<UpgradeName>().is_err(), "{bad:?}");
        }
        for (good, name) in [("WebSocket", "websocket"), ("SPDY/3.1", "spdy/3.1")] {
            assert_eq!(good.parse::<UpgradeName>().unwrap().as_str(), name);
        }
        for good in ["a", "a.b:80", "[::1]:80"] {
            assert_eq!(good.parse::<HostPort>().unwrap().as_str(), good);
        }
    }
}
