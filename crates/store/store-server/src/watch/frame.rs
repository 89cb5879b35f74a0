//! The encoding of watch responses: a small per-watcher head, followed by shared events.
//!
//! Protobuf allows fields in any order and repeated fields in several runs, so the two parts are
//! encoded separately and concatenated.

use bytes::Bytes;
use prost::Message;
use rpc::StreamedMessage;
use store_api::etcdserverpb::WatchResponse;

/// A response whose events are already encoded.
#[derive(Debug, Clone)]
pub(crate) struct Frame {
    /// Everything but the events.
    pub(crate) head: WatchResponse,
    /// Encoded events (field 11, with tags), possibly none.
    pub(crate) events: Bytes,
}

impl From<WatchResponse> for Frame {
    fn from(head: WatchResponse) -> Self {
        Self {
            head,
            events: Bytes::new(),
        }
    }
}

impl StreamedMessage for Frame {
    fn parts(&self) -> (&impl Message, Bytes) {
        (&self.head, self.events.clone())
    }
}
