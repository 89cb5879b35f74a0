//! Protocol upgrades (RFC 9110, 7.8) and CONNECT tunnels.

use std::fmt;

use crate::value::http::UpgradeName;

/// The keyword for the CONNECT method, which is not a protocol.
const CONNECT: &str = "connect";

/// The upgrades that a route allows; none by default.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Upgrades {
    /// In lower case.
    protocols: Box<[Box<str>]>,
    connect: bool,
}

impl Upgrades {
    /// The allowed protocols, in lower case.
    pub fn protocols(&self) -> impl Iterator<Item = &str> {
        self.protocols.iter().map(|name| &**name)
    }

    pub(crate) fn new(names: &[UpgradeName]) -> Self {
        let protocols = names.iter().map(UpgradeName::as_str);
        let protocols = protocols.filter(|name| *name != CONNECT);
        Self {
            protocols: protocols.map(Into::into).collect(),
            connect: names.iter().any(|name| name.as_str() == CONNECT),
        }
    }

    /// Only WebSocket.
    pub(crate) fn websocket() -> Self {
        Self {
            protocols: ["websocket".into()].into(),
            connect: false,
        }
    }

    /// The lower-case name of the requested protocol, if it is allowed.
    pub fn protocol(&self, requested: &str) -> Option<&str> {
        let known = self.protocols.iter();
        let mut known = known.filter(|name| name.eq_ignore_ascii_case(requested));
        known.next().map(|name| &**name)
    }

    /// Whether CONNECT is allowed.
    pub fn connect(&self) -> bool {
        self.connect
    }

    /// Whether no upgrade is allowed.
    pub fn is_empty(&self) -> bool {
        self.protocols.is_empty() && !self.connect
    }
}

impl fmt::Display for Upgrades {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let connect = self.connect.then_some(CONNECT);
        let names: Vec<&str> = self.protocols.iter().map(|name| &**name).collect();
        let names: Vec<&str> = names.into_iter().chain(connect).collect();
        f.write_str(&names.join(", "))
    }
}
