//! The sign-in page that a browser is redirected to after a 401.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::target::CheckTarget;
use crate::validation::Validator;
use crate::value::url::HttpUrl;
use crate::value::{ValueError, is_default, text_form};

/// Where a browser signs in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SignInSpec {
    /// The sign-in page: a URL, or a path on the request's own host.
    ///
    /// Default: none, which requires `follow_location`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<SignInUrl>,
    /// Redirects to the `Location` of the service's 401 instead, if it has one, as Authelia's does.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub follow_location: bool,
    /// The query parameter that gets the page to return to: the request's URL, or only its path and
    /// query if `url` is a path.
    ///
    /// Default: `rd`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub return_parameter: Option<String>,
    /// Passes the request's whole URL even if `url` is a path.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub absolute_return: bool,
}

impl SignInSpec {
    fn parameter(&self) -> &str {
        self.return_parameter.as_deref().unwrap_or("rd")
    }

    pub(super) fn validate(&self, at: Validator<'_>) {
        let name = self.parameter();
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        at.field("return_parameter").reject_if(
            name.is_empty() || !name.bytes().all(is_plain),
            "not a parameter name; use letters, digits, `-`, `.` and `_`",
        );
        at.reject_if(
            self.url.is_none() && !self.follow_location,
            "there is no sign-in page; set `url` or `follow_location`",
        );
        let url = self.url.as_ref().map_or("", |url| &*url.0);
        let mut pairs = url.split(['?', '&']).skip(1);
        at.field("url").reject_if(
            pairs.any(|pair| pair.split('=').next() == Some(name)),
            format_args!("the proxy adds the parameter `{name}` itself; remove it"),
        );
    }

    pub(super) fn compile(&self) -> SignIn {
        let prefix = |url: &SignInUrl| {
            let url = url.0.trim_end_matches(['?', '&']);
            let separator = if url.contains('?') { '&' } else { '?' };
            format!("{url}{separator}{}=", self.parameter()).into_boxed_str()
        };
        SignIn {
            location_prefix: self.url.as_ref().map(prefix),
            follows_location: self.follow_location,
            returns_absolute: self.absolute_return,
        }
    }
}

/// The compiled form of [`SignInSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct SignIn {
    /// The redirect's `Location`, up to the value of the return parameter.
    pub location_prefix: Option<Box<str>>,
    /// Whether the service's own `Location` takes precedence.
    pub follows_location: bool,
    /// Whether a sign-in page on the same host also gets the scheme and host to return to.
    pub returns_absolute: bool,
}

/// An absolute URL, or a path with an optional query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignInUrl(Box<str>);

impl FromStr for SignInUrl {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        if text.starts_with('/') && !text.starts_with("//") {
            text.parse::<CheckTarget>()?;
        } else {
            text.parse::<HttpUrl>()?;
        }
        Ok(Self(text.into()))
    }
}

impl fmt::Display for SignInUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_form!(
    SignInUrl,
    "An `http://` or `https://` URL or a path, with an optional query.",
    "^([Hh][Tt][Tt][Pp][Ss]?:/)?/[^#]*$"
);
