//! What a compiled route does with a request.

use std::fmt;

use crate::kind::split::Split;
use crate::policy::direct_response::DirectResponse;
use crate::policy::redirect::{Redirect, RequestUrl};

/// What a route does with a request.
#[derive(Debug)]
pub enum Action {
    /// Forwards the request to one of several clusters.
    Forward(Split),
    /// Responds with a redirect.
    Redirect(Box<Redirect>),
    /// Responds directly, without an upstream.
    Respond(DirectResponse),
}

impl Action {
    /// The target clusters, if the action forwards.
    pub fn split(&self) -> Option<&Split> {
        match self {
            Self::Forward(split) => Some(split),
            Self::Redirect(_) | Self::Respond(_) => None,
        }
    }

    /// `redirect` or `respond`, for the access log; `None` if the action forwards.
    pub fn local_reply_kind(&self) -> Option<&'static str> {
        match self {
            Self::Forward(_) => None,
            Self::Redirect(_) => Some("redirect"),
            Self::Respond(_) => Some("respond"),
        }
    }

    /// The status of the local reply; `None` if the action forwards.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Forward(_) => None,
            Self::Redirect(redirect) => Some(redirect.status),
            Self::Respond(respond) => Some(respond.status),
        }
    }

    /// A short description of what happens to a request for `url`.
    pub fn describe(&self, url: &RequestUrl<'_>) -> String {
        match self {
            Self::Redirect(redirect) => match redirect.location(url) {
                Ok(location) => format!("{self} to {location}"),
                Err(error) => format!("respond 500: {error}"),
            },
            Self::Forward(_) => format!("forward to {self}"),
            Self::Respond(_) => self.to_string(),
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Forward(split) => split.fmt(f),
            Self::Redirect(redirect) => write!(f, "redirect {}", redirect.status),
            Self::Respond(respond) => write!(f, "respond {}", respond.status),
        }
    }
}
