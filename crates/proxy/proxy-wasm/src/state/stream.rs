//! One request and its response, as a plugin sees and changes them.

use std::cell::OnceCell;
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
    /// Whether the request continues despite `failure`.
    pub(crate) has_failed_open: bool,
    /// The HTTP calls in flight that this context has made.
    pub(crate) calls: usize,
    /// Whether it has made one since the plugin was last shown a part of a message.
    pub(crate) has_new_call: bool,
    /// Its callbacks that are queued or running.
    pub(crate) callbacks: usize,
    /// Whether the running callback has made it its effective context.
    pub(crate) is_selected: bool,
    /// Whether the plugin knows the context. SDKs abort on an id that they do not know.
    pub(crate) is_created: bool,
    /// The proxy has ended the request, so only its final callbacks still run.
    pub(crate) has_ended: bool,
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
    /// The head is paused, but the plugin gets the body.
    pub(crate) is_head_held: bool,
    /// The `Content-Length` that the plugin left in the head, once that has continued.
    pub(crate) final_length: OnceCell<Option<u64>>,
    /// Whether the plugin made an HTTP call for the part that it has paused.
    pub(crate) has_called: bool,
    /// The task that waits for the message to resume.
    pub(crate) waker: Option<Waker>,
}

impl Message {
    pub(crate) fn resume(&mut self) {
        (self.is_paused, self.is_head_held) = (false, false);
    }

    /// The `Content-Length` after the plugin's edits.
    pub(crate) fn length(&self) -> Option<u64> {
        match self.final_length.get() {
            Some(length) => *length,
            None => self.headers.as_ref()?.number("content-length"),
        }
    }

    /// From now on, edits to the head have no effect.
    pub(crate) fn finish_head(&self) {
        let _ = self.final_length.set(self.length());
    }
}

impl Stream {
    /// The proxy must not act on what a callback has done until that has completed.
    pub(crate) fn is_in_callback(&self) -> bool {
        self.callbacks > 0 || self.is_selected
    }

    /// Whether the plugin gets no further part of the current message.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.failure.is_some() || self.reply.is_some() || self.has_ended
    }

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
        (self.failure, self.has_failed_open) = (Some(reason), fail_open);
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
