//! Hash policies: the parts of a request that consistent hashing uses as its key.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::validation::{Validator, exactly_one};
use crate::value::http::{HeaderName, PathText, is_token};
use crate::value::units::Time;
use crate::value::{ValueError, is_default, text_form};

/// The maximum number of hash policies on a route.
const POLICIES_MAX: usize = 16;
const DOMAIN_BYTES_MAX: usize = 253;

/// One input to a request's hash: exactly one of `header`, `cookie`, `source_ip` and
/// `query_parameter`. All inputs in the list that the request has are hashed together, in order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HashSpec {
    /// Hashes this header, after any mutation by the config. Multiple values are all hashed,
    /// regardless of their order. For `x-forwarded-for`, the peer address is used if the header is
    /// absent.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub header: Option<HeaderName>,
    /// Hashes a cookie.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cookie: Option<CookieSpec>,
    /// Hashes the client address, as trusted proxies report it.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_ip: Option<bool>,
    /// Hashes the first value of this query parameter, without decoding it.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub query_parameter: Option<String>,
    /// Skips the rest of the list if there is a hash after this entry.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub terminal: bool,
}

/// A cookie to hash, which Skein can also generate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CookieSpec {
    /// The cookie's name.
    pub name: CookieName,
    /// Generates the cookie, with this lifetime, for clients that do not send it. `0s` generates a
    /// session cookie. Without `ttl`, such clients contribute no hash.
    ///
    /// Default: not generated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Time>,
    /// The `Path` attribute of the generated cookie.
    ///
    /// Default: the directory of the request path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PathText>,
    /// The `Domain` attribute of the generated cookie, which shares it with subdomains.
    ///
    /// Default: only the request's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// The `Secure` attribute of the generated cookie: browsers send it only over HTTPS.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub secure: bool,
    /// The `SameSite` attribute of the generated cookie.
    ///
    /// Default: the browser's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub same_site: Option<SameSite>,
}

/// Whether browsers send a cookie with requests that another site starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SameSite {
    /// Never.
    Strict,
    /// Only when the user navigates to this site.
    Lax,
    /// Always. Requires `secure: true`.
    None,
}

impl HashSpec {
    pub(crate) fn validate_all(policies: &[Self], at: Validator<'_>) {
        at.max_entries(policies.len(), POLICIES_MAX, "remove some");
        for (index, policy) in policies.iter().enumerate() {
            policy.validate(at.item(index));
        }
    }

    fn validate(&self, at: Validator<'_>) {
        let Self {
            header,
            cookie,
            source_ip,
            query_parameter,
            terminal: _,
        } = self;
        let inputs = [
            header.is_some(),
            cookie.is_some(),
            source_ip.is_some(),
            query_parameter.is_some(),
        ];
        at.reject_if(
            !exactly_one(&inputs) || *source_ip == Some(false),
            "a hash policy needs exactly one input; set `header: name`, `cookie: { name: name }`, \
             `source_ip: true` or `query_parameter: name`",
        );
        if let Some(cookie) = cookie {
            cookie.validate(at.field("cookie"));
        }
        if let Some(name) = query_parameter {
            let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"&=#".contains(&byte);
            at.field("query_parameter").reject_if(
                name.is_empty() || !name.bytes().all(is_allowed),
                "invalid parameter name; write it as it appears in the query, such as user",
            );
        }
    }

    /// `None` only for a spec that does not pass validation.
    pub(crate) fn compile(&self) -> Option<HashPolicy> {
        let Self {
            header,
            cookie,
            source_ip,
            query_parameter,
            terminal,
        } = self;
        let on = if let Some(header) = header {
            HashOn::Header(header.as_str().into())
        } else if let Some(cookie) = cookie {
            cookie.compile()
        } else if let Some(name) = query_parameter {
            HashOn::QueryParameter(name.as_str().into())
        } else if *source_ip == Some(true) {
            HashOn::SourceIp
        } else {
            return None;
        };
        Some(HashPolicy {
            on,
            terminal: *terminal,
        })
    }
}

impl CookieSpec {
    fn validate(&self, at: Validator<'_>) {
        let Self {
            name: _,
            ttl,
            path,
            domain,
            secure,
            same_site,
        } = self;
        for (field, is_set) in [
            ("path", path.is_some()),
            ("domain", domain.is_some()),
            ("secure", *secure),
            ("same_site", same_site.is_some()),
        ] {
            at.field(field).reject_if(
                is_set && ttl.is_none(),
                "applies only to a generated cookie; add `ttl`, or remove it",
            );
        }
        at.field("path").reject_if(
            path.as_ref()
                .is_some_and(|path| path.as_str().contains(';')),
            "a cookie path cannot contain `;`; remove it",
        );
        self.scope().validate(at);
    }

    fn compile(&self) -> HashOn {
        HashOn::Cookie {
            name: self.name.as_str().into(),
            new: self.ttl.map(|ttl| NewCookie {
                ttl: ttl.0,
                path: self.path.as_ref().map(|path| path.as_str().into()),
                attributes: self.scope().attributes(),
            }),
        }
    }

    fn scope(&self) -> CookieScope<'_> {
        CookieScope {
            domain: self.domain.as_deref(),
            secure: self.secure,
            same_site: self.same_site,
        }
    }
}

/// The fields that decide with which requests a browser sends a generated cookie.
#[derive(Clone, Copy)]
pub(super) struct CookieScope<'a> {
    pub(super) domain: Option<&'a str>,
    pub(super) secure: bool,
    pub(super) same_site: Option<SameSite>,
}

impl CookieScope<'_> {
    pub(super) fn validate(self, at: Validator<'_>) {
        at.field("domain").reject_if(
            self.domain.is_some_and(|domain| !is_cookie_domain(domain)),
            "invalid domain; use a name without a port or wildcard, such as example.com",
        );
        at.field("same_site").reject_if(
            self.same_site == Some(SameSite::None) && !self.secure,
            "browsers reject such a cookie unless it is secure; add `secure: true`",
        );
    }

    pub(super) fn attributes(self) -> Box<[CookieAttribute]> {
        let same_site = self.same_site.map(|it| match it {
            SameSite::Strict => "Strict",
            SameSite::Lax => "Lax",
            SameSite::None => "None",
        });
        let attributes = [
            ("Domain", self.domain),
            ("Secure", self.secure.then_some("")),
            ("SameSite", same_site),
        ];
        let attributes = attributes.into_iter().filter_map(|(name, value)| {
            Some(CookieAttribute {
                name,
                value: value?.into(),
            })
        });
        attributes.collect()
    }
}

/// Browsers ignore a leading dot (RFC 6265, 5.2.3).
fn is_cookie_domain(domain: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let mut labels = domain.strip_prefix('.').unwrap_or(domain).split('.');
    domain.len() <= DOMAIN_BYTES_MAX
        && labels.all(|label| !label.is_empty() && label.bytes().all(is_allowed))
}

/// One input to a request's hash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HashPolicy {
    /// What is hashed.
    pub on: HashOn,
    /// Whether later policies are skipped once there is a hash.
    pub terminal: bool,
}

impl fmt::Display for HashPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.on)?;
        if self.terminal {
            f.write_str(", terminal")?;
        }
        Ok(())
    }
}

/// The part of a request that is hashed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HashOn {
    /// The values of the named header.
    Header(Box<str>),
    /// The value of a cookie.
    Cookie {
        /// The cookie's name.
        name: Box<str>,
        /// The cookie to generate for a client that has none; `None` generates nothing.
        new: Option<NewCookie>,
    },
    /// The client's address.
    SourceIp,
    /// The value of the named query parameter.
    QueryParameter(Box<str>),
}

impl fmt::Display for HashOn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name) => write!(f, "header {name}"),
            Self::Cookie { name, new: None } => write!(f, "cookie {name}"),
            Self::Cookie {
                name,
                new: Some(new),
            } => {
                let ttl = Time(new.ttl);
                write!(f, "cookie {name} (generated if missing, ttl {ttl}")?;
                for attribute in &new.attributes {
                    write!(f, ", {attribute}")?;
                }
                f.write_str(")")
            }
            Self::SourceIp => f.write_str("source_ip"),
            Self::QueryParameter(name) => write!(f, "query_parameter {name}"),
        }
    }
}

/// A session affinity cookie that the proxy generates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCookie {
    /// The cookie's lifetime; zero makes it a session cookie.
    pub ttl: Duration,
    /// The cookie's `Path` attribute.
    pub path: Option<Box<str>>,
    /// Its `Domain`, `Secure` and `SameSite` attributes.
    pub attributes: Box<[CookieAttribute]>,
}

impl NewCookie {
    /// The value of the `Set-Cookie` header.
    pub fn header(&self, name: &str, value: &str) -> String {
        let mut parts = vec![format!("{name}={value}")];
        if !self.ttl.is_zero() {
            // `Max-Age` counts whole seconds, and 0 would expire the cookie at once.
            parts.push(format!("Max-Age={}", self.ttl.as_secs().max(1)));
        }
        parts.extend(self.path.iter().map(|path| format!("Path={path}")));
        parts.extend(self.attributes.iter().map(ToString::to_string));
        parts.join("; ") + "; HttpOnly"
    }
}

/// An attribute in a `Set-Cookie` header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CookieAttribute {
    /// The name.
    pub name: &'static str,
    /// The value; empty for a flag.
    pub value: Box<str>,
}

impl fmt::Display for CookieAttribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.value {
            "" => f.write_str(self.name),
            value => write!(f, "{}={value}", self.name),
        }
    }
}

/// A case-sensitive cookie name (RFC 6265, 4.1.1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CookieName(Box<str>);

impl CookieName {
    /// The name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for CookieName {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        if (1..=256).contains(&text.len()) && text.bytes().all(is_token) {
            return Ok(Self(text.into()));
        }
        let error = "is not a cookie name; use letters, digits and `-`, such as session";
        Err(ValueError(format!("{text:?} {error}")))
    }
}

impl fmt::Display for CookieName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_form!(
    CookieName,
    "The name of a cookie.",
    "^[!#$%&'*+.^_`|~0-9A-Za-z-]+$"
);
