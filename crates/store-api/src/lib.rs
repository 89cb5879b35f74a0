//! The store's wire protocol as Rust types: etcd's client API and Skein's calls between nodes.
//!
//! This crate holds the `.proto` files, the code that `tools/codegen` generates from them, and
//! etcd's error messages. It has no sockets, no state and no conversions to other crates' types.
//!
//! Skein's Rust API is what `docs/store/from-code.md` shows, with the types that those calls need.
//! Everything else in this crate is internal, and may change in any release.

pub mod errors;
pub mod refusal;
pub mod search;
pub mod verdict;
pub mod write_id;

/// The descriptors of all messages and services, as an encoded `google.protobuf.FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");

/// etcd's client services and messages.
#[allow(
    missing_docs,
    unused_qualifications,
    unreachable_pub,
    clippy::all,
    clippy::cast_lossless,
    clippy::large_futures,
    clippy::too_many_lines,
    clippy::use_self,
    reason = "generated code; the .proto file is the reference"
)]
pub mod etcdserverpb {
    include!("generated/etcdserverpb.rs");
}

/// etcd's locks.
#[allow(
    missing_docs,
    unused_qualifications,
    unreachable_pub,
    clippy::all,
    clippy::cast_lossless,
    clippy::large_futures,
    clippy::too_many_lines,
    clippy::use_self,
    reason = "generated code; the .proto file is the reference"
)]
pub mod v3lockpb {
    include!("generated/v3lockpb.rs");
}

/// etcd's elections.
#[allow(
    missing_docs,
    unused_qualifications,
    unreachable_pub,
    clippy::all,
    clippy::cast_lossless,
    clippy::large_futures,
    clippy::too_many_lines,
    clippy::use_self,
    reason = "generated code; the .proto file is the reference"
)]
pub mod v3electionpb {
    include!("generated/v3electionpb.rs");
}

/// etcd's key-values and events.
#[allow(missing_docs, clippy::use_self, reason = "generated code")]
pub mod mvccpb {
    include!("generated/mvccpb.rs");
}

/// etcd's permissions.
#[allow(missing_docs, clippy::use_self, reason = "generated code")]
pub mod authpb {
    include!("generated/authpb.rs");
}

/// Skein's log, snapshots and calls between nodes.
#[allow(
    missing_docs,
    unused_qualifications,
    unreachable_pub,
    clippy::all,
    clippy::cast_lossless,
    clippy::large_futures,
    clippy::too_many_lines,
    clippy::use_self,
    reason = "generated code; the .proto file is the reference"
)]
pub mod skeinpb {
    include!("generated/skeinpb.rs");
}

/// Importing another store's data.
#[allow(
    missing_docs,
    unused_qualifications,
    unreachable_pub,
    clippy::all,
    clippy::cast_lossless,
    clippy::large_futures,
    clippy::too_many_lines,
    clippy::use_self,
    reason = "generated code; the .proto file is the reference"
)]
pub mod importpb {
    include!("generated/importpb.rs");
}

/// The history of applications' keys, and checked changes to them.
#[allow(
    missing_docs,
    unused_qualifications,
    unreachable_pub,
    clippy::all,
    clippy::cast_lossless,
    clippy::large_futures,
    clippy::too_many_lines,
    clippy::use_self,
    reason = "generated code; the .proto file is the reference"
)]
pub mod keyspb {
    include!("generated/keyspb.rs");
}
