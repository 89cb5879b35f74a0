//! `skeinpb` with the fields that were added after its Rust types had been released.
//!
//! A new field would break programs that construct those types. The messages here replace them
//! inside Skein, and have the same encoding. Older versions ignore the new fields.

#![allow(missing_docs, reason = "skeinpb.proto documents the released fields")]

use bytes::Bytes;
use prost::Message;
pub use store_api::skeinpb::*;

#[derive(Clone, PartialEq, Message)]
pub struct Batch {
    #[prost(message, repeated, tag = "1")]
    pub proposals: Vec<Proposal>,
    #[prost(message, optional, tag = "2")]
    pub needs: Option<Version>,
    #[prost(bool, tag = "3")]
    pub checkpoint: bool,
    /// The seconds since the leader's store started. It ages the receipts.
    #[prost(uint64, optional, tag = "4")]
    pub uptime: Option<u64>,
    /// The leader's clock, in milliseconds since 1970, for the key history.
    #[prost(uint64, tag = "5")]
    pub time_ms: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Proposal {
    #[prost(oneof = "proposal::Command", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10")]
    pub command: Option<proposal::Command>,
    #[prost(message, optional, tag = "13")]
    pub caller: Option<Caller>,
    /// Ignored below cluster version 0.5.
    #[prost(message, optional, tag = "12")]
    pub id: Option<ProposalId>,
    #[prost(uint64, optional, tag = "15")]
    pub config_guard: Option<u64>,
    #[prost(string, optional, tag = "16")]
    pub author: Option<String>,
    /// Ignored below cluster version 0.5.
    #[prost(message, optional, boxed, tag = "17")]
    pub keys: Option<Box<KeysOp>>,
}

/// See [`store_mvcc::KeysOp`].
#[derive(Clone, PartialEq, Message)]
pub struct KeysOp {
    #[prost(enumeration = "KeysOpKind", tag = "1")]
    pub kind: i32,
    /// The key or the prefix.
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    #[prost(int64, repeated, tag = "3")]
    pub revisions: Vec<i64>,
    #[prost(uint64, tag = "4")]
    pub time_ms: u64,
    #[prost(message, optional, tag = "5")]
    pub unchanged: Option<store_api::keyspb::Unchanged>,
    /// Ignored below cluster version 0.6.
    #[prost(string, optional, tag = "10")]
    pub message: Option<String>,
    /// Makes a trim an eviction. Ignored below cluster version 0.6.
    #[prost(message, optional, tag = "15")]
    pub spared: Option<SparedKeys>,
}

#[derive(Clone, PartialEq, Message)]
pub struct SparedKeys {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub keys: Vec<Bytes>,
    #[prost(bool, tag = "2")]
    pub keeps_current: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
pub enum KeysOpKind {
    Expect = 0,
    Erase = 1,
    Trim = 2,
    DropScope = 3,
}

/// See [`store_mvcc::ProposalId`].
#[derive(Clone, PartialEq, Message)]
pub struct ProposalId {
    #[prost(fixed64, tag = "1")]
    pub position: u64,
    #[prost(fixed64, tag = "2")]
    pub nonce: u64,
    #[prost(bool, tag = "3")]
    pub cancels: bool,
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub note: Option<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ProposeManyRequest {
    #[prost(message, repeated, tag = "1")]
    pub proposals: Vec<NumberedProposal>,
}

#[derive(Clone, PartialEq, Message)]
pub struct NumberedProposal {
    #[prost(uint64, tag = "1")]
    pub number: u64,
    #[prost(message, optional, tag = "2")]
    pub proposal: Option<Proposal>,
}

#[derive(Clone, PartialEq, Message)]
pub struct SnapshotRecord {
    #[prost(oneof = "snapshot_record::Kind", tags = "1, 2, 3, 4")]
    pub kind: Option<snapshot_record::Kind>,
    /// A part of the receipts. The record then has no kind, so older versions refuse it.
    #[prost(bytes = "bytes", optional, tag = "5")]
    pub receipts: Option<Bytes>,
    /// A part of the key history, likewise.
    #[prost(bytes = "bytes", optional, tag = "6")]
    pub key_history: Option<Bytes>,
}
