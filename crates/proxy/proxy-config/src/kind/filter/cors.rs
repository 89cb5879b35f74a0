//! The settings of the `cors` filter.

mod origin;

use std::fmt;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;
use crate::value::http::{HeaderName, Method};
use crate::value::is_default;
use crate::value::pattern::Pattern;
use crate::value::units::Time;
pub use origin::AllowedOrigin;

/// The maximum length of each list. A request is compared with every entry.
const ENTRIES_MAX: usize = 256;
const DEFAULT_METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
const DEFAULT_MAX_AGE: Duration = Duration::from_secs(600);
/// Origins that no policy has a reason to name: an expression that matches one matches any site.
pub const UNRELATED_ORIGINS: [&str; 3] = [
    "https://unrelated.invalid",
    "http://unrelated.invalid",
    "https://an-unrelated-site.com",
];

/// Responds to CORS preflight requests, and adds CORS headers to responses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CorsSpec {
    /// The origins whose scripts may read responses. This or `origin_regex` is required.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(alias = "allow_origins", alias = "allowed_origins")]
    pub origins: Vec<AllowedOrigin>,
    /// Also allows the origins that match one of these expressions in full. `null` never matches.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub origin_regex: Vec<Pattern>,
    /// The methods that a preflight request may ask for; `"*"` allows all.
    ///
    /// Default: GET, HEAD, POST, PUT, PATCH, DELETE and OPTIONS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(alias = "allow_methods", alias = "allowed_methods")]
    pub methods: Option<Vec<Method>>,
    /// The request headers that a preflight request may ask for; `"*"` allows all. JSON bodies need
    /// `content-type`.
    ///
    /// Default: all headers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(alias = "allow_headers", alias = "allowed_headers")]
    pub headers: Option<Vec<HeaderName>>,
    /// The response headers that scripts may read, besides those that browsers always expose.
    /// Without `credentials`, `"*"` exposes all.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(alias = "expose")]
    pub expose_headers: Vec<HeaderName>,
    /// How long a browser may cache the result of a preflight request, in whole seconds.
    ///
    /// Default: `10m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age: Option<Time>,
    /// Allows requests with cookies or a client certificate. Not allowed with the origin `"*"`.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(alias = "allow_credentials")]
    pub credentials: bool,
    /// Allows preflight requests that ask for access from a public site to a private network.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(alias = "allow_private_network")]
    pub private_network: bool,
}

impl FilterSettings for CorsSpec {
    type Compiled = Cors;

    fn validate(&self, at: Validator<'_>) {
        let Self {
            origins,
            origin_regex,
            methods,
            headers,
            expose_headers,
            max_age,
            credentials,
            private_network: _,
        } = self;
        at.field("origins").reject_if(
            origins.is_empty() && origin_regex.is_empty(),
            "no origin is allowed; list some, such as [\"https://app.example.com\"], or [\"*\"] \
             for all",
        );
        validate_list(origins, at.field("origins"));
        validate_list(origin_regex, at.field("origin_regex"));
        validate_list(methods.as_deref().unwrap_or_default(), at.field("methods"));
        validate_list(headers.as_deref().unwrap_or_default(), at.field("headers"));
        validate_list(expose_headers, at.field("expose_headers"));
        at.field("methods").reject_if(
            methods.as_ref().is_some_and(Vec::is_empty),
            "the list is empty; add a method, or remove the field to allow the common ones",
        );
        at.field("max_age").reject_if(
            max_age.is_some_and(|time| time.0.subsec_nanos() != 0),
            "browsers count it in seconds; round it to whole seconds",
        );
        if *credentials {
            self.validate_credentials(at);
        }
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<Cors> {
        let Self {
            origins,
            origin_regex,
            methods,
            headers,
            expose_headers,
            max_age,
            credentials,
            private_network,
        } = self;
        Some(Cors {
            origins: origins.clone(),
            origin_regex: origin_regex.clone(),
            methods: match methods {
                Some(methods) => AllowList::new(methods.iter().map(Method::as_str)),
                None => AllowList::new(DEFAULT_METHODS.into_iter()),
            },
            headers: match headers {
                Some(headers) => AllowList::new(headers.iter().map(HeaderName::as_str)),
                None => AllowList::Any,
            },
            expose_headers: expose_headers.iter().map(ToString::to_string).collect(),
            max_age: max_age.map_or(DEFAULT_MAX_AGE, |time| time.0),
            credentials: *credentials,
            private_network: *private_network,
        })
    }
}

impl CorsSpec {
    fn validate_credentials(&self, at: Validator<'_>) {
        const ANY_SITE: &str = "with `credentials`, this would let any site act as your users; \
                                name the origins, or remove `credentials`";
        for (index, origin) in self.origins.iter().enumerate() {
            let at = at.field("origins").item(index);
            at.reject_if(origin.is_any(), ANY_SITE);
        }
        for (index, pattern) in self.origin_regex.iter().enumerate() {
            let is_any = UNRELATED_ORIGINS.iter().any(|site| pattern.matches(site));
            at.field("origin_regex")
                .item(index)
                .reject_if(is_any, ANY_SITE);
        }
        at.field("expose_headers").reject_if(
            self.expose_headers.iter().any(|name| name.as_str() == "*"),
            "with `credentials`, browsers do not treat \"*\" as a wildcard; name the headers",
        );
    }
}

fn validate_list(items: &[impl fmt::Display], at: Validator<'_>) {
    at.max_entries(items.len(), ENTRIES_MAX, "use a wildcard");
    at.unique(items.iter().map(ToString::to_string));
}

/// The compiled form of [`CorsSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct Cors {
    origins: Vec<AllowedOrigin>,
    origin_regex: Vec<Pattern>,
    /// The methods that a preflight request may ask for.
    pub methods: AllowList,
    /// The headers that a preflight request may ask for.
    pub headers: AllowList,
    /// The response headers that scripts may read.
    pub expose_headers: Vec<String>,
    /// How long a browser may cache the result of a preflight request.
    pub max_age: Duration,
    /// Whether requests may have credentials.
    pub credentials: bool,
    /// Whether a public site may reach a private network.
    pub private_network: bool,
}

impl Cors {
    /// The entries of `origins`.
    pub fn origins(&self) -> &[AllowedOrigin] {
        &self.origins
    }

    /// The entries of `origin_regex`.
    pub fn origin_patterns(&self) -> &[Pattern] {
        &self.origin_regex
    }

    /// Whether the value of an `Origin` header is allowed.
    pub fn allows_origin(&self, origin: &str) -> bool {
        self.origins.iter().any(|allowed| allowed.matches(origin))
            || (origin != origin::NULL && self.origin_regex.iter().any(|it| it.matches(origin)))
    }

    /// Whether the origins include `"*"`.
    pub fn allows_any_origin(&self) -> bool {
        self.origins.iter().any(AllowedOrigin::is_any)
    }
}

impl fmt::Display for Cors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let origins = self.origins.iter().map(ToString::to_string);
        let patterns = self.origin_regex.iter();
        let patterns = patterns.map(|pattern| format!("regex {:?}", pattern.as_str()));
        let all: Vec<_> = origins.chain(patterns).collect();
        write!(f, "origins {}", all.join(", "))?;
        if self.credentials {
            f.write_str("; with credentials")?;
        }
        Ok(())
    }
}

/// Allowed methods or header names.
#[derive(Debug, PartialEq, Eq)]
pub enum AllowList {
    /// Everything is allowed.
    Any,
    /// Only these are allowed.
    Only(Vec<String>),
}

impl AllowList {
    fn new<'a>(names: impl Iterator<Item = &'a str> + Clone) -> Self {
        match names.clone().any(|name| name == "*") {
            true => Self::Any,
            false => Self::Only(names.map(str::to_owned).collect()),
        }
    }

    /// Whether `name` is allowed, ignoring case.
    pub fn allows(&self, name: &[u8]) -> bool {
        match self {
            Self::Any => true,
            Self::Only(names) => names
                .iter()
                .any(|it| name.eq_ignore_ascii_case(it.as_bytes())),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::parse_documents;

    #[test]
    fn invalid_settings_are_rejected_at_their_field() {
        for (settings, expected) in [
            ("", "cors.origins: no origin"),
            (
                "origins: ['https://a', 'https://A/']",
                "origins[1]: `https://a` is given twice",
            ),
            (
                "origins: ['*'], credentials: true",
                "origins[0]: with `credentials`",
            ),
            (
                "origin_regex: ['https://.*'], credentials: true",
                "origin_regex[0]: with `credentials`",
            ),
            (
                "origins: ['https://a'], expose: ['*'], credentials: true",
                "expose_headers: with",
            ),
            ("origins: ['*'], methods: []", "methods: the list is empty"),
            ("origins: ['*'], max_age: 1500ms", "max_age: browsers count"),
        ] {
            let yaml = format!(
                "{{ kind: Listener, name: a, bind: ':80', protocol: http, \
                 filters: [{{ cors: {{ {settings} }} }}] }}"
            );
            let error = parse_documents("in", &yaml).unwrap_err()[0].to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
