//! What must hold for whatever a client of the store or another node sends: targets of `fuzz/`.
//!
//! Owns the list; the claims are beside what they are about. Not part of the product.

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
use crate::write::WriteError;
use crate::{gateway, watch};

type Feed = fn(&[u8]);

/// By name.
pub const TARGETS: &[(&str, Feed)] = &[
    ("json_calls", gateway::fuzz::calls),
    ("member_calls", member_calls),
    ("token", token),
    ("watch_requests", watch::fuzz::requests),
];

/// What nodes say to each other beside Raft; the first byte says which message it is.
fn member_calls(bytes: &[u8]) {
    let Some((&kind, bytes)) = bytes.split_first() else {
        return;
    };
    // One that cannot be decoded ends with its call.
    let _ = match kind % 5 {
        0 => pb::JoinRequest::decode(bytes).map(join),
        1 => pb::Joined::decode(bytes).map(joined),
        2 => pb::ChangeMembersRequest::decode(bytes).map(change),
        3 => pb::IntroduceReply::decode(bytes).map(introduced),
        _ => pb::ProposeReply::decode(bytes).map(proposed),
    };
}

/// A node is asked for as it asks.
fn join(request: pb::JoinRequest) {
    let (mesh, returning) = (MeshId(request.mesh_id), request.returning);
    let rebuilt = pb::JoinRequest {
        version: request.version,
        ..join_request(&member_from_request(request.clone()), mesh, returning)
    };
    assert_eq!(rebuilt, request);
}

/// The members are those that the leader told.
fn joined(response: pb::Joined) {
    let known = joined_from_pb(response.clone()).members;
    for (known, reply) in known.iter().zip(response.members) {
        assert_eq!(member_to_pb(known, MeshId(reply.mesh_id)), reply);
    }
}

/// Where a member is said to be, it can be called.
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

/// Who is taken in has no mesh, and is called as he calls himself.
fn introduced(reply: pb::IntroduceReply) {
    let node = reply.node.clone().unwrap_or_default();
    if let Ok(member) = joinable(reply, &node.peer_addr, MeshId(9)) {
        assert_eq!(member_to_pb(&member, MeshId(0)), node);
    }
}

/// A write is tried again only if the leader says that it surely was not proposed.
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

/// No bytes are a token, but those that were issued.
fn token(bytes: &[u8]) {
    const KEY: TokenKey = TokenKey([7; 32]);
    let tokens = Tokens::new(Duration::from_secs(300));
    assert_eq!(tokens.open(KEY, bytes, 1), None);
    let Ok(name) = std::str::from_utf8(bytes) else {
        return;
    };
    // Longer ones are refused when a user is added.
    if name.len() < 4096 {
        let issued = Tokens::issue(KEY, name, 9, 1);
        let (name, revision) = (name.to_owned(), 9);
        let user = Some(Caller::User { name, revision });
        assert_eq!(tokens.open(KEY, issued.as_bytes(), 1), user);
    }
}

#[cfg(test)]
#[path = "../../../fuzz/replay.rs"]
mod replay;

#[test]
fn what_was_found_stays_mended() {
    replay::replay(TARGETS);
}
