//! Sticky sessions: a cookie that names the endpoint that serves a client.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::policy::hash::{CookieScope, NewCookie, SameSite};
use crate::validation::Validator;
use crate::value::is_default;
use crate::value::units::Time;

/// A cookie that keeps a client at its endpoint, on every node and with any `balance`. Its name
/// starts with `skein-`, and its value reveals no address. If that endpoint is gone or unhealthy,
/// the client gets another one and a new cookie.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StickySpec {
    /// The cookie's lifetime, from the response that sets it.
    ///
    /// Default: until the browser closes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Time>,
    /// The `Domain` attribute, which shares the cookie with subdomains.
    ///
    /// Default: only the request's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// The `Secure` attribute: browsers send the cookie only over HTTPS.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub secure: bool,
    /// The `SameSite` attribute.
    ///
    /// Default: the browser's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub same_site: Option<SameSite>,
}

impl StickySpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        self.scope().validate(at);
    }

    pub(crate) fn compile(&self) -> NewCookie {
        NewCookie {
            ttl: self.ttl.map_or(Duration::ZERO, |ttl| ttl.0),
            path: Some("/".into()),
            attributes: self.scope().attributes(),
        }
    }

    fn scope(&self) -> CookieScope<'_> {
        let Self {
            ttl: _,
            domain,
            secure,
            same_site,
        } = self;
        CookieScope {
            domain: domain.as_deref(),
            secure: *secure,
            same_site: *same_site,
        }
    }
}
