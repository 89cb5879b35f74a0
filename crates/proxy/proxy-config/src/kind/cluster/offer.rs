//! The ports that an instance offers, and which of them a port of its Service leads to.
//!
//! The config only chooses among the offers, so it opens no port that the instance's owner has not
//! opened. The caller's node and the instance's node make the same choice.

use std::fmt;
use std::sync::Arc;

use crate::value::service_host::is_dns_label;

/// A port on which an instance takes calls. It is displayed as `8000` or `admin=9001`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Offer {
    /// The port of the Service that it is reserved for.
    pub name: Option<Arc<str>>,
    /// The number that the instance listens on; 0 for a Unix socket.
    pub number: u16,
}

/// What a port of a Service asks of an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortSelector {
    /// The port's name.
    pub name: Option<Arc<str>>,
    /// The number of an unnamed offer that also matches.
    pub target: Option<u16>,
    /// Whether the first offer matches as a last resort, unless it has a name.
    pub takes_first: bool,
}

impl Offer {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (name, number) = match text.split_once('=') {
            Some((name, number)) => (Some(is_dns_label(name).then(|| name.into())?), number),
            None => (None, text),
        };
        Some(Self {
            name,
            number: number.parse().ok()?,
        })
    }
}

impl fmt::Display for Offer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "{name}={}", self.number),
            None => self.number.fmt(f),
        }
    }
}

impl PortSelector {
    /// The index of the offer that gets the port's calls.
    pub fn select(&self, offers: &[Offer]) -> Option<usize> {
        let has_name = |it: &Offer| it.name.is_some() && it.name == self.name;
        let is_target = |it: &Offer| it.name.is_none() && Some(it.number) == self.target;
        (offers.iter().position(has_name))
            .or_else(|| offers.iter().position(is_target))
            .or_else(|| (self.takes_first && offers.first()?.name.is_none()).then_some(0))
    }
}
