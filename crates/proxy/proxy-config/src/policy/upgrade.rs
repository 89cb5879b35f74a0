//! Protocol upgrades (RFC 9110, 7.8) and CONNECT tunnels.

use std::fmt;

use crate::value::http::UpgradeName;

/// The keyword for the CONNECT method, which is not a protocol.
const CONNECT: &str = "connect";
/// The keyword for every protocol that could be listed.
const ANY: &str = "*";
const WEBSOCKET: &str = "websocket";

/// The upgrades that a route allows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Upgrades {
    /// In lower case.
    protocols: Box<[Box<str>]>,
    connect: bool,
    is_built_in: bool,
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
            is_built_in: false,
        }
    }

    /// Only WebSocket.
    pub(crate) fn websocket() -> Self {
        Self {
            protocols: [WEBSOCKET.into()].into(),
            ..Self::default()
        }
    }

    /// Any protocol, for a route that does not list its upgrades.
    pub(crate) fn built_in() -> Self {
        Self {
            protocols: [ANY.into()].into(),
            connect: false,
            is_built_in: true,
        }
    }

    /// Whether these are only a default, which gives way to the route's other settings.
    pub fn is_built_in(&self) -> bool {
        self.is_built_in
    }

    /// The name to forward, if the requested protocol is allowed. WebSocket and the listed names are
    /// in lower case, and others keep the client's spelling.
    pub fn protocol<'a>(&'a self, requested: &'a str) -> Option<&'a str> {
        let listed = self
            .protocols()
            .find(|name| name.eq_ignore_ascii_case(requested));
        if listed.is_some() || !self.allows_any() {
            return listed;
        }
        // This excludes `h2c`, whose requests would bypass all routes and filters.
        let name: UpgradeName = requested.parse().ok()?;
        match name.as_str() {
            CONNECT => None,
            // The drafts of HTTP/2, such as `h2c-14`, which some servers still accept.
            draft if draft.starts_with("h2c") || draft.starts_with("h2-") => None,
            WEBSOCKET => Some(WEBSOCKET),
            _ => Some(requested),
        }
    }

    /// Whether protocols that are not listed are allowed too.
    pub fn allows_any(&self) -> bool {
        self.protocols().any(|name| name == ANY)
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
