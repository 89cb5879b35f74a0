//! The report that a node gossips: its latest batches of usage, as protobuf in base64.
//!
//! Gossip keeps only a node's newest report, so each one repeats the recent batches. A receiver
//! applies every batch once, by its sequence number.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use prost::Message;

/// A longer report is not decoded. No node's budget comes near it.
const TEXT_BYTES_MAX: usize = 32 * 1024;

/// Upper bounds on the encoded size of each message, without the messages that it contains.
pub(super) const REPORT_BYTES: usize = 9;
pub(super) const BATCH_BYTES: usize = 21;
pub(super) const LIMIT_BYTES: usize = 13;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Report {
    /// Random for each process.
    #[prost(fixed64, tag = "1")]
    pub(crate) origin: u64,
    /// Oldest first.
    #[prost(message, repeated, tag = "2")]
    pub(crate) batches: Vec<Batch>,
}

/// What a node has counted since its previous batch.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Batch {
    /// Counts up from 1.
    #[prost(uint64, tag = "1")]
    pub(crate) sequence: u64,
    /// The age when the report was written. Nodes have no common clock.
    #[prost(uint32, tag = "2")]
    pub(crate) age_ms: u32,
    #[prost(message, repeated, tag = "3")]
    pub(crate) limits: Vec<LimitUsage>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct LimitUsage {
    /// A keyed hash of the filter's position and settings.
    #[prost(fixed64, tag = "1")]
    pub(crate) limit: u64,
    #[prost(message, repeated, tag = "2")]
    pub(crate) keys: Vec<Usage>,
}

/// The requests for one key.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Usage {
    /// A keyed hash of the values that select the bucket.
    #[prost(fixed64, tag = "1")]
    pub(crate) key: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) admitted: u32,
    #[prost(uint32, tag = "3")]
    pub(crate) rejected: u32,
    /// How long the sender's copy of the bucket needs to fill.
    #[prost(uint64, tag = "4")]
    pub(crate) debt_ms: u64,
}

impl Report {
    pub(crate) fn to_text(&self) -> String {
        STANDARD_NO_PAD.encode(self.encode_to_vec())
    }

    /// Returns `None` if the text is not a report.
    pub(crate) fn from_text(text: &str) -> Option<Self> {
        if text.len() > TEXT_BYTES_MAX {
            return None;
        }
        Self::decode(&*STANDARD_NO_PAD.decode(text).ok()?).ok()
    }
}

/// The bytes that a message of less than 16 KiB takes inside another, at most.
pub(super) fn field_bytes(message: &impl Message) -> usize {
    message.encoded_len() + 3
}
