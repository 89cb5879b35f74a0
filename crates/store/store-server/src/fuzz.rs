//! Fuzz targets for input from clients and other nodes, run from `fuzz/`. Not part of the product.

use std::time::Duration;

use model::MeshId;
use prost::Message;
use store_api::skeinpb as pb;
use store_api::skeinpb::change_members_request::Change;
use store_api::verdict::Proposed;
use store_mvcc::{Caller, TokenKey};

use crate::auth::tokens::Tokens;
use crate::forward::client::outcome_from_reply;
use crate::membership::changes::{joinable, peer_address};
use crate::membership::join_client::{join_request, joined_from_pb};
use crate::membership::join_handler::{member_from_request, member_to_pb};
use crate::request::error::WriteError;
use crate::{gateway, watch};

type Feed = fn(&[u8]);

/// The fuzz targets, by name.
pub const TARGETS: &[(&str, Feed)] = &[
    ("json_calls", gateway::fuzz::calls),
    ("key_requests", gateway::fuzz_key_requests),
    ("member_calls", member_calls),
    ("token", token),
    ("watch_requests", watch::fuzz::requests),
];

/// The messages between nodes other than Raft's. The first byte selects the message type.
fn member_calls(bytes: &[u8]) {
    let Some((&kind, bytes)) = bytes.split_first() else {
        return;
    };
    // A message that does not decode only fails its call.
    let _ = match kind % 5 {
        0 => pb::JoinRequest::decode(bytes).map(join),
        1 => pb::Joined::decode(bytes).map(joined),
        2 => pb::ChangeMembersRequest::decode(bytes).map(change),
        3 => pb::IntroduceReply::decode(bytes).map(introduced),
        _ => pb::ProposeReply::decode(bytes).map(proposed),
    };
}

/// A join request survives a round trip through `Member`.
fn join(request: pb::JoinRequest) {
    let (mesh, returning) = (MeshId(request.mesh_id), request.returning);
    let rebuilt = pb::JoinRequest {
        version: request.version,
        ..join_request(&member_from_request(request.clone()), mesh, returning)
    };
    assert_eq!(rebuilt, request);
}

/// The member list survives a round trip.
fn joined(response: pb::Joined) {
    let known = joined_from_pb(response.clone()).members;
    for (known, reply) in known.iter().zip(response.members) {
        assert_eq!(member_to_pb(known, MeshId(reply.mesh_id)), reply);
    }
}

/// An accepted peer URL parses to a canonical address.
fn change(request: pb::ChangeMembersRequest) {
    let urls = match request.change {
        Some(Change::Add(add)) => add.peer_ur_ls,
        Some(Change::Update(update)) => update.peer_ur_ls,
        _ => return,
    };
    if let Ok(address) = peer_address(&urls) {
        let again = peer_address(&[format!("http://{address}")]);
        assert_eq!(again.ok(), Some(address));
    }
}

/// An accepted node belongs to no mesh and keeps the identity that it reported.
fn introduced(reply: pb::IntroduceReply) {
    let node = reply.node.clone().unwrap_or_default();
    if let Ok(member) = joinable(reply, &node.peer_addr, MeshId(9)) {
        assert_eq!(member_to_pb(&member, MeshId(0)), node);
    }
}

/// A write is retried only if the leader reports that it was not proposed.
fn proposed(reply: pb::ProposeReply) {
    let not_proposed = match &reply.result {
        Some(pb::propose_reply::Result::Failure(failure)) => {
            failure.proposed() == pb::failure::Proposed::No
        }
        _ => false,
    };
    let is_retried = match outcome_from_reply(reply) {
        Ok(_) => false,
        Err(WriteError::NotLeader(_)) => true,
        Err(WriteError::Final(status)) => Proposed::of(&status) == Some(Proposed::No),
    };
    assert_eq!(is_retried, not_proposed);
}

/// Only issued tokens are accepted.
fn token(bytes: &[u8]) {
    const KEY: TokenKey = TokenKey([7; 32]);
    let tokens = Tokens::new(Duration::from_secs(300));
    assert_eq!(tokens.open(KEY, bytes, 1), None);
    let Ok(name) = std::str::from_utf8(bytes) else {
        return;
    };
    // Longer names are rejected when a user is added.
    if name.len() < 4096 {
        let issued = Tokens::issue(KEY, name, 9, 1);
        let (name, revision) = (name.to_owned(), 9);
        let user = Some(Caller::User { name, revision });
        assert_eq!(tokens.open(KEY, issued.as_bytes(), 1), user);
    }
}

#[test]
fn fuzz_seeds_still_pass() {
    testkit::replay_seeds(TARGETS);
}
