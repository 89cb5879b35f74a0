//! The sign-in page that a browser is redirected to after a 401.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::target::CheckTarget;
use crate::validation::Validator;
use crate::value::url::HttpUrl;
use crate::value::{ValueError, text_form};

/// Where a browser signs in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SignInSpec {
    /// The sign-in page: a URL, or a path on the request's own host.
    pub url: SignInUrl,
    /// The query parameter that gets the page to return to: the request's URL, or only its path and
    /// query if `url` is a path.
    ///
    /// Default: `rd`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub return_parameter: Option<String>,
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
        let mut pairs = self.url.0.split(['?', '&']).skip(1);
        at.field("url").reject_if(
            pairs.any(|pair| pair.split('=').next() == Some(name)),
            format_args!("the proxy adds the parameter `{name}` itself; remove it"),
        );
    }

    pub(super) fn compile(&self) -> SignIn {
        let url = self.url.0.trim_end_matches(['?', '&']);
        let separator = if url.contains('?') { '&' } else { '?' };
        SignIn {
            location_prefix: format!("{url}{separator}{}=", self.parameter()).into(),
        }
    }
}

/// The compiled form of [`SignInSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct SignIn {
    /// The redirect's `Location`, up to the value of the return parameter.
    pub location_prefix: Box<str>,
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
