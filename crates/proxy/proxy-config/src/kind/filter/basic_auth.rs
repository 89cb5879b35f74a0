//! The settings of the `basic_auth` filter.

mod password_hash;
mod users;

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use super::credentials::{
    CredentialPolicy, Source, is_printable, validate_names, validate_trusted_header,
};
use crate::kind::context::CompileContext;
use crate::validation::Validator;
use crate::value::http::HeaderName;
use crate::value::is_default;
pub use password_hash::{BCRYPT_COSTS, PasswordHash};
pub use users::Users;

const REALM_BYTES_MAX: usize = 256;

/// Requires a user name and password (RFC 7617).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BasicAuthSpec {
    /// The users and the hashes of their passwords.
    #[serde(alias = "htpasswd")]
    pub users: Users,
    /// The name of the protected area, which browsers remember passwords by.
    ///
    /// Default: `Restricted`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub realm: Option<String>,
    /// A header in which the upstream receives the user name. A client cannot set it.
    ///
    /// Default: none.
    #[serde(
        default,
        alias = "forward_username_header",
        skip_serializing_if = "Option::is_none"
    )]
    pub user_header: Option<HeaderName>,
    /// Lets requests without credentials pass. Wrong credentials are still rejected. If a later
    /// `authorize` filter requires `user_header`, the client is asked for a password.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub optional: bool,
    /// Forwards the `Authorization` header to the upstream instead of removing it.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub forward: bool,
}

impl FilterSettings for BasicAuthSpec {
    type Compiled = BasicAuth;

    fn validate(&self, at: Validator<'_>) {
        let Self {
            users,
            realm,
            user_header,
            optional: _,
            forward: _,
        } = self;
        at.field("users").reject_if(
            users.0.is_empty(),
            "there are no users; add a name and the output of `skein hash password`",
        );
        validate_names(users.0.keys(), at.field("users"));
        at.field("realm").reject_if(
            realm
                .as_ref()
                .is_some_and(|text| text.len() > REALM_BYTES_MAX || !is_printable(text)),
            format_args!("invalid realm; use at most {REALM_BYTES_MAX} printable ASCII characters"),
        );
        if let Some(name) = user_header {
            validate_trusted_header(name, at.field("user_header"));
        }
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<BasicAuth> {
        let Self {
            users,
            realm,
            user_header,
            optional,
            forward,
        } = self;
        let source = Source::Header {
            name: http::header::AUTHORIZATION,
            prefix: "Basic ".into(),
        };
        Some(BasicAuth {
            users: users.clone(),
            realm: realm.as_deref().unwrap_or("Restricted").into(),
            policy: CredentialPolicy {
                sources: [source].into(),
                is_optional: *optional,
                forwards: *forward,
                trusted_headers: user_header.iter().filter_map(HeaderName::to_http).collect(),
            },
        })
    }
}

/// The compiled form of [`BasicAuthSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct BasicAuth {
    /// At least one user.
    pub users: Users,
    /// Printable ASCII.
    pub realm: Box<str>,
    /// Its trusted header, if it has one, receives the user name.
    pub policy: CredentialPolicy,
}

impl BasicAuth {
    /// The headers that the filter sets.
    pub fn trusted_headers(&self) -> &[http::HeaderName] {
        &self.policy.trusted_headers
    }
}

impl fmt::Display for BasicAuth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.users.0.len();
        let plural = if count == 1 { "" } else { "s" };
        write!(
            f,
            "{count} user{plural}, realm {:?}, {}",
            self.realm, self.policy
        )
    }
}
