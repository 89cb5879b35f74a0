//! `keyspb.Previews`: describes a prefix and runs the checks of a commit, and proposes nothing.

use bytes::Bytes;
use store_api::keyspb as pb;
use store_api::verdict::reason_code;
use store_mvcc::{Caller, Command, Image, KeyRange, KeysOp, Proposal};
use tonic::{Code, Status};

use super::commit;
use crate::document::Document;
use crate::document::guard::{DocumentGuard, Hidden};
use crate::request::response::auth_error;
use crate::write::{TxnLimit, Writer};

pub(super) fn describe(
    guard: &DocumentGuard,
    image: &Image,
    caller: &Caller,
    prefix: &Bytes,
) -> Result<pb::DescribeResponse, Status> {
    let range = KeyRange::prefix(prefix.clone());
    let authorized = image.auth().check_read(caller, &range);
    authorized.map_err(auth_error)?;
    Ok(pb::DescribeResponse {
        json_prefixes: Document::new(image, prefix, None).json_prefixes,
        has_service: guard.overlaps(image, prefix),
        is_read_only: !image.auth().may_write_within(caller, &range),
    })
}

/// Blocks.
pub(super) fn check(
    writer: &Writer,
    guard: &DocumentGuard,
    image: &Image,
    caller: &Caller,
    request: &pb::CommitRequest,
    write_bytes_max: usize,
) -> Result<pb::CheckResponse, Status> {
    let mut unchecked_sizes = Vec::new();
    let prepared = commit::prepare(image, caller, request, write_bytes_max);
    let checked = prepared.and_then(|(txn, expected)| {
        let proposal = Proposal {
            keys: Some(Box::new(KeysOp::Expect(expected))),
            ..Proposal::new(Command::Txn(txn))
        };
        writer.validate(&proposal, TxnLimit::Internal)?;
        if !request.force {
            guard.check(image, caller, &proposal.command, Hidden::Skip)?;
        }
        let policies = writer.policies();
        policies.check_blocking(image, &proposal.command, |policy| {
            // Even a bare yes or no would reveal the size of the other keys, by bisection.
            let range = KeyRange::prefix(policy.prefix.clone());
            let is_readable = image.auth().check_read(caller, &range).is_ok();
            if !is_readable {
                unchecked_sizes.push(policy.name());
            }
            is_readable
        })
    });
    let is_denied = request.writes.iter().any(|write| {
        let key = KeyRange::key(write.key.clone());
        !image.auth().may_write_within(caller, &key)
    });
    match checked {
        Ok(()) => Ok(pb::CheckResponse {
            refusal: String::new(),
            reason: String::new(),
            unchecked_sizes,
            is_denied,
        }),
        Err(status) if status.code() == Code::PermissionDenied => Err(status),
        Err(status) => Ok(pb::CheckResponse {
            refusal: status.message().to_owned(),
            reason: reason_code(&status).to_owned(),
            unchecked_sizes: Vec::new(),
            is_denied,
        }),
    }
}
