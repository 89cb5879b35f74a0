//! What a compiled route does with a request.

use std::fmt;
use std::sync::Arc;

use crate::kind::split::Split;
use crate::policy::direct_response::DirectResponse;
use crate::policy::files::Files;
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
    /// Serves a file.
    Files(Box<FilesAction>),
}

/// The files of a route, and the upstream behind them.
#[derive(Debug)]
pub struct FilesAction {
    /// How the file is found.
    pub files: Arc<Files>,
    /// Where the requests go that name no file.
    pub to: Option<Split>,
}

impl FilesAction {
    pub(super) fn new(files: Files, to: Option<Split>) -> Box<Self> {
        let files = Arc::new(files);
        Box::new(Self { files, to })
    }

    /// What happens to a request whose rewritten path is `path`.
    pub fn describe(&self, method: &str, path: &str) -> String {
        let tried = self.files.describe(path);
        match (matches!(method, "GET" | "HEAD"), &self.to) {
            (true, Some(to)) => format!("{tried}; otherwise forward to {to}"),
            (true, None) => format!("{tried}; otherwise respond 404"),
            (false, Some(to)) if self.files.is_listed => {
                format!("respond 405 if a candidate exists; otherwise forward to {to}")
            }
            (false, Some(to)) => format!("forward to {to}"),
            (false, None) => "respond 405: files allow only GET and HEAD".to_owned(),
        }
    }
}

impl Action {
    /// The files, if the action serves any.
    #[inline]
    pub fn files(&self) -> Option<&Arc<Files>> {
        match self {
            Self::Files(action) => Some(&action.files),
            Self::Forward(_) | Self::Redirect(_) | Self::Respond(_) => None,
        }
    }

    /// The target clusters, if the action may forward.
    pub fn split(&self) -> Option<&Split> {
        match self {
            Self::Forward(split) => Some(split),
            Self::Files(action) => action.to.as_ref(),
            Self::Redirect(_) | Self::Respond(_) => None,
        }
    }

    /// `redirect`, `respond` or `files`, for the access log; `None` if the action only forwards.
    pub fn local_reply_kind(&self) -> Option<&'static str> {
        match self {
            Self::Forward(_) => None,
            Self::Redirect(_) => Some("redirect"),
            Self::Respond(_) => Some("respond"),
            Self::Files(_) => Some("files"),
        }
    }

    /// The status of the local reply; `None` if an upstream or the disk decides it.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Forward(_) | Self::Files(_) => None,
            Self::Redirect(redirect) => Some(redirect.status),
            Self::Respond(respond) => Some(respond.status),
        }
    }

    /// A short description of what happens to a request for `url`.
    pub fn describe(&self, method: &str, url: &RequestUrl<'_>) -> String {
        match self {
            Self::Redirect(redirect) => redirect.describe(method, url),
            Self::Forward(_) => format!("forward to {self}"),
            Self::Respond(_) | Self::Files(_) => self.to_string(),
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Forward(split) => split.fmt(f),
            Self::Files(action) => action.files.fmt(f),
            Self::Redirect(redirect) => write!(f, "redirect {}", redirect.status),
            Self::Respond(respond) => write!(f, "respond {}", respond.status),
        }
    }
}
