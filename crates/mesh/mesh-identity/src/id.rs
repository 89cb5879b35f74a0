//! Roles, identity and token ids, trust domains, and the SPIFFE ids made of them.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use control_api::identity as api;
use serde::{Deserialize, Serialize};

/// The longest trust domain that the SPIFFE ID specification allows.
const TRUST_DOMAIN_BYTES_MAX: usize = 255;

/// The number of [`Role::Monitor`] in the API, whose released enum cannot gain a variant.
const API_MONITOR: i32 = 6;

/// Text that is not the expected kind of value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// Not a [`Role`].
    #[error("unknown role {0:?}; use server, agent, admin, viewer or monitor")]
    Role(String),
    /// Not an [`IdentityId`] or a [`TokenId`]. The text is omitted, as it may be a whole token.
    #[error("invalid id; expected 16 hexadecimal digits")]
    Id,
    /// Not a [`TrustDomain`].
    #[error("invalid trust domain {0:?}; use 1 to 255 lower-case letters, digits, `.`, `-` or `_`")]
    TrustDomain(String),
    /// Not a [`SpiffeId`].
    #[error("{0:?} is not the SPIFFE id of a node or a login")]
    SpiffeId(String),
}

/// What an identity may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A node that is a member of the store cluster.
    Server,
    /// A node that runs only gossip and the proxy.
    Agent,
    /// A login with full access.
    Admin,
    /// A login with read access.
    Viewer,
    /// A login that sees metrics and status, but no keys or config.
    Monitor,
    /// An Envoy or a gRPC client, which may use only the xDS port.
    Xds,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 6] = [
        Self::Server,
        Self::Agent,
        Self::Admin,
        Self::Viewer,
        Self::Monitor,
        Self::Xds,
    ];

    /// The name in SPIFFE ids, records and flags.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
            Self::Admin => "admin",
            Self::Viewer => "viewer",
            Self::Monitor => "monitor",
            Self::Xds => "xds",
        }
    }

    /// Whether this is the role of a node rather than of a login or an xDS client.
    pub fn is_node(self) -> bool {
        matches!(self, Self::Server | Self::Agent)
    }

    /// Converts from the API. Returns `None` for an unspecified or unknown role.
    pub fn from_api(role: i32) -> Option<Self> {
        Self::ALL.into_iter().find(|own| own.to_api() == role)
    }

    /// The value of a `role` field in the API.
    pub fn to_api(self) -> i32 {
        match self {
            Self::Server => api::Role::Server.into(),
            Self::Agent => api::Role::Agent.into(),
            Self::Admin => api::Role::Admin.into(),
            Self::Viewer => api::Role::Viewer.into(),
            Self::Monitor => API_MONITOR,
            Self::Xds => api::Role::Xds.into(),
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Role {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let role = Self::ALL.into_iter().find(|role| role.as_str() == text);
        role.ok_or_else(|| ParseError::Role(text.to_owned()))
    }
}

/// Serializes a type as its `Display` form, and deserializes it with `FromStr`.
macro_rules! serde_as_text {
    ($name:ident) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
                out.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                let text: String = serde::Deserialize::deserialize(input)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}
pub(crate) use serde_as_text;

macro_rules! random_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl $name {
            /// Generates a random id.
            pub fn generate() -> Self {
                Self(rand::random())
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:016x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }

        impl FromStr for $name {
            type Err = ParseError;

            fn from_str(text: &str) -> Result<Self, ParseError> {
                let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
                if text.len() != 16 || !text.bytes().all(is_digit) {
                    return Err(ParseError::Id);
                }
                u64::from_str_radix(text, 16).map(Self).map_err(|_| ParseError::Id)
            }
        }

        serde_as_text!($name);
    };
}

random_id! {
    /// Identifies a node or a login. Unlike a node id, it is kept when a server rejoins the store.
    IdentityId
}
random_id! {
    /// The public id of a token.
    TokenId
}

/// The authority part of a mesh's SPIFFE ids.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TrustDomain(Arc<str>);

impl TrustDomain {
    /// Generates a domain that no other mesh has.
    pub fn generate() -> Self {
        Self(format!("{:016x}.skein", rand::random::<u64>()).into())
    }

    /// The domain as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for TrustDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for TrustDomain {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-' | b'_');
        if (1..=TRUST_DOMAIN_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed) {
            Ok(Self(text.into()))
        } else {
            Err(ParseError::TrustDomain(text.to_owned()))
        }
    }
}

serde_as_text!(TrustDomain);

/// `spiffe://<trust domain>/<role>/<identity id>`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SpiffeId {
    /// The mesh's trust domain.
    pub trust_domain: TrustDomain,
    /// The identity's role.
    pub role: Role,
    /// The identity's id.
    pub id: IdentityId,
}

impl fmt::Display for SpiffeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "spiffe://{}/{}/{}",
            self.trust_domain, self.role, self.id
        )
    }
}

impl FromStr for SpiffeId {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let parse = || {
            let (trust_domain, path) = text.strip_prefix("spiffe://")?.split_once('/')?;
            let (role, id) = path.split_once('/')?;
            Some(Self {
                trust_domain: trust_domain.parse().ok()?,
                role: role.parse().ok()?,
                id: id.parse().ok()?,
            })
        };
        parse().ok_or_else(|| ParseError::SpiffeId(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spiffe_id_has_exactly_one_spelling() {
        let text = "spiffe://prod.example/agent/00000000000000ab";
        let id: SpiffeId = text.parse().unwrap();
        assert_eq!((id.role, id.id), (Role::Agent, IdentityId(0xab)));
        assert_eq!(id.to_string(), text);
        for other in [
            "spiffe://prod.example/agent/ab",
            "spiffe://prod.example/agent/+0000000000000ab",
            "spiffe://prod.example/agent/00000000000000AB",
            "spiffe://prod.example/agent/00000000000000ab/",
            "spiffe://prod.example/service/00000000000000ab",
            "spiffe://Prod.example/agent/00000000000000ab",
            "spiffe://prod.example:1/agent/00000000000000ab",
            "spiffe:///agent/00000000000000ab",
            "https://prod.example/agent/00000000000000ab",
        ] {
            assert!(other.parse::<SpiffeId>().is_err(), "{other}");
        }
    }

    #[test]
    fn roles_round_trip_through_the_api() {
        for role in Role::ALL {
            assert_eq!(Role::from_api(role.to_api()), Some(role));
        }
        assert_eq!(Role::from_api(api::Role::Unspecified.into()), None);
    }
}
