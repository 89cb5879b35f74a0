//! Fuzz targets for peer messages and stored data, run by `fuzz/`. Not part of release builds.
//!
//! A target panics when one of its invariants is violated.

use std::fmt::Debug;
use std::io;

use bytes::Bytes;
use prost::Message;
use store_api::etcdserverpb as etcd;
use store_api::skeinpb as pb;

use store_disk::BackendContents;
use store_mvcc::{Image, Machine};

use crate::corruption_check::digest::{digest_from_pb, digest_to_pb};
use crate::snapshot::{Values, read_records, write_records};
use crate::status::voter_problem;
use crate::{backend, convert, wire};

type Feed = fn(&[u8]);

/// The fuzz targets, by name.
pub const TARGETS: &[(&str, Feed)] = &[
    ("raft_calls", call),
    ("log_batch", batch),
    ("etcd_requests", request),
    ("stored_rows", stored_backend),
    ("stored_image", stored_image),
];

/// Checks that a message accepted by `read` is stable when it is passed through `write` and `read`
/// again.
fn round_trip<M: Message + Default + Clone + PartialEq + Debug, T, E: Debug>(
    bytes: &[u8],
    read: impl Fn(M) -> Result<T, E>,
    write: impl Fn(T) -> M,
) {
    let Ok(message) = M::decode(bytes) else {
        return;
    };
    let Ok(decoded) = read(message) else {
        return;
    };
    let written = write(decoded);
    let same = write(read(written.clone()).expect("an encoded message decodes"));
    assert_eq!(written, same);
}

/// Peer messages. The first byte selects the message type.
fn call(bytes: &[u8]) {
    let Some((&kind, bytes)) = bytes.split_first() else {
        return;
    };
    match kind % 11 {
        0 => round_trip(bytes, wire::append_from_pb, wire::append_to_pb),
        1 | 2 => round_trip(bytes, wire::append_reply_from_pb, wire::append_reply_to_pb),
        3 => round_trip(
            bytes,
            |request| {
                wire::vote_request_from_pb(&request, crate::types::VoteId::new(0, model::NodeId(1)))
            },
            |request| wire::vote_request_to_pb(&request),
        ),
        4 => round_trip(
            bytes,
            |reply| wire::vote_reply_from_pb(&reply),
            |reply| wire::vote_reply_to_pb(&reply),
        ),
        5 => round_trip(
            bytes,
            |request| wire::transfer_from_pb(&request),
            |request| wire::transfer_to_pb(&request),
        ),
        6 => round_trip(
            bytes,
            wire::transfer_reply_from_pb,
            wire::transfer_reply_to_pb,
        ),
        7 => round_trip(bytes, wire::meta_from_pb, |meta| wire::meta_to_pb(&meta)),
        8 => round_trip(bytes, wire::entry_from_pb, wire::entry_to_pb),
        10 => round_trip(bytes, Ok::<pb::Observation, ()>, |mut observation| {
            for verdict in &mut observation.verdicts {
                let problem = voter_problem::from_pb(verdict);
                *verdict = voter_problem::to_pb(model::NodeId(verdict.node_id), problem);
            }
            observation
        }),
        _ => round_trip(
            bytes,
            |digest| digest_from_pb(Some(digest)).ok_or(()),
            |digest| digest_to_pb(&digest),
        ),
    }
}

/// Any log entry that decodes can be applied, and the resulting state round-trips through a
/// snapshot.
fn batch(bytes: &[u8]) {
    let Ok(batch) = pb::Batch::decode(bytes) else {
        return;
    };
    let mut machine = Machine::new();
    for proposal in batch.proposals {
        let Ok(proposal) = convert::proposal_from_pb(proposal) else {
            return;
        };
        let written = convert::proposal_to_pb(&proposal);
        let same = convert::proposal_from_pb(written.clone()).expect("an encoded proposal decodes");
        assert_eq!(written, convert::proposal_to_pb(&same));
        machine.apply(&proposal);
    }
    assert_round_trips(&machine.image());
}

fn assert_round_trips(image: &Image) {
    let mut written = Vec::new();
    write_records(image, &mut written).expect("writing to a Vec cannot fail");
    let (image, _) =
        read_records(blocks(&written), Values::Copied).expect("an encoded image decodes");
    let mut again = Vec::new();
    write_records(&image, &mut again).expect("writing to a Vec cannot fail");
    assert!(written == again, "the state changed in a round trip");
}

fn blocks(bytes: &[u8]) -> impl Iterator<Item = io::Result<Bytes>> {
    bytes
        .chunks(100)
        .map(|chunk| Ok(Bytes::copy_from_slice(chunk)))
}

/// etcd client requests. The first byte selects the request type. Lease and auth changes are
/// covered by `log_batch`.
fn request(bytes: &[u8]) {
    let Some((&kind, bytes)) = bytes.split_first() else {
        return;
    };
    match kind % 5 {
        0 => round_trip(bytes, convert::range_from_pb, |op| {
            convert::range_to_pb(&op)
        }),
        1 => round_trip::<etcd::PutRequest, _, _>(
            bytes,
            |request| Ok::<_, convert::ConvertError>(convert::put_from_pb(request)),
            |op| convert::put_to_pb(&op),
        ),
        2 => round_trip::<etcd::DeleteRangeRequest, _, _>(
            bytes,
            |request| Ok::<_, convert::ConvertError>(convert::delete_from_pb(request)),
            |op| convert::delete_to_pb(&op),
        ),
        3 => round_trip(bytes, convert::txn_from_pb, |op| convert::txn_to_pb(&op)),
        _ => round_trip(bytes, convert::permission_from_pb, |permission| {
            convert::permission_to_pb(&permission)
        }),
    }
}

/// The backend's contents, as length-prefixed chunks: the applied position, then keys and values
/// alternately.
fn stored_backend(bytes: &[u8]) {
    let mut script = bytes;
    let mut chunk = || -> Option<Bytes> {
        let (&[high, low], rest) = script.split_first_chunk()?;
        let length = usize::from(u16::from_be_bytes([high, low])).min(rest.len());
        let (chunk, rest) = rest.split_at(length);
        script = rest;
        Some(Bytes::copy_from_slice(chunk))
    };
    let applied = chunk();
    let mut kvs = Vec::new();
    while let (Some(key), Some(value)) = (chunk(), chunk()) {
        kvs.push((key, value));
    }
    if let Ok(Some(found)) = backend::decode_state(BackendContents { applied, kvs }) {
        assert_round_trips(&found.state.image);
    }
}

/// The records of a snapshot.
fn stored_image(bytes: &[u8]) {
    if let Ok((image, receipts)) = read_records(blocks(bytes), Values::Copied) {
        receipts.find(
            &store_mvcc::Caller::Anonymous,
            &store_mvcc::ProposalId::default(),
        );
        assert_round_trips(&image);
    }
}

#[test]
fn replays_the_regression_corpus() {
    testkit::replay_seeds(TARGETS);
}
