//! One request and its response, as a plugin sees and changes them.

use std::task::Waker;

use http::StatusCode;
use proxy_filters::{Flag, PluginProperties, Reply};

use super::attributes::Attributes;
use super::buffer::Buffer;
use super::fields::Fields;
use crate::abi::Direction;

#[derive(Debug, Default)]
pub(crate) struct Stream {
    pub(crate) request: Message,
    pub(crate) response: Message,
    /// `None` if the module cannot read properties.
    pub(crate) attributes: Option<Attributes>,
    pub(crate) properties: PluginProperties,
    /// A reply that the proxy has not taken yet.
    pub(crate) reply: Option<Box<Reply>>,
    pub(crate) has_replied: bool,
    /// Why the plugin failed for this request. It sees no more of it then.
    pub(crate) failure: Option<&'static str>,
    /// The HTTP calls in flight that this context has made.
    pub(crate) calls: usize,
}

/// A request or a response. A part is `None` until the plugin has seen it.
#[derive(Debug, Default)]
pub(crate) struct Message {
    pub(crate) headers: Option<Fields>,
    pub(crate) body: Option<Buffer>,
    pub(crate) trailers: Option<Fields>,
    /// The size of the body so far, before any edits.
    pub(crate) body_bytes: u64,
    pub(crate) is_paused: bool,
    /// The task that waits for the message to resume.
    pub(crate) waker: Option<Waker>,
}

impl Stream {
    pub(crate) fn message(&mut self, direction: Direction) -> &mut Message {
        match direction {
            Direction::Request => &mut self.request,
            Direction::Response => &mut self.response,
        }
    }

    /// Only the first reply counts. It passes through the plugin's response callbacks, which may
    /// well try to send it again.
    pub(crate) fn send_reply(&mut self, reply: Box<Reply>) {
        if !self.has_replied && self.failure.is_none() {
            (self.reply, self.has_replied) = (Some(reply), true);
            self.wake();
        }
    }

    /// Ends the plugin's part in the request, with a 503 unless it fails open.
    pub(crate) fn fail(&mut self, reason: &'static str, fail_open: bool) {
        if self.failure.is_some() {
            return;
        }
        self.failure = Some(reason);
        if !fail_open {
            let (status, message) = (StatusCode::SERVICE_UNAVAILABLE, "a plugin failed");
            self.reply = Some(Reply::reject(status, Flag::Failed, reason, message));
        }
        self.wake();
    }

    pub(crate) fn wake(&mut self) {
        for message in [&mut self.request, &mut self.response] {
            if let Some(waker) = message.waker.take() {
                waker.wake();
            }
        }
    }
}
