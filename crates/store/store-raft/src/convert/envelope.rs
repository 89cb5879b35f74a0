//! Carries an [`Attachment`](pb::Attachment) with a put, a delete or a transaction.
//!
//! The command is wrapped in a transaction whose other branch puts the attachment under the empty
//! key. No client's command has that shape, because an empty key is rejected before it is proposed.
//! Stored logs have this form, so it stays. Give new data a field of `Proposal` instead.

use bytes::Bytes;
use model::ConfigRevision;
use prost::Message;
use store_api::etcdserverpb as etcd;
use store_api::etcdserverpb::request_op::Request;
use store_api::skeinpb as pb;
use store_api::skeinpb::proposal::Command as Encoded;
use store_mvcc::{HistoryOp, VersionOp};

use super::{ConvertError, txn_from_pb, txn_to_pb};

/// Adds `attachment` to a proposal. A command that has no keys is left as it is.
pub fn attach(proposal: &mut pb::Proposal, attachment: &pb::Attachment) {
    let command = match proposal.command.take() {
        Some(Encoded::Put(put)) => Request::RequestPut(put),
        Some(Encoded::DeleteRange(delete)) => Request::RequestDeleteRange(delete),
        Some(Encoded::Txn(txn)) => Request::RequestTxn(txn),
        other => {
            proposal.command = other;
            return;
        }
    };
    let attachment = Request::RequestPut(etcd::PutRequest {
        value: attachment.encode_to_vec().into(),
        ..etcd::PutRequest::default()
    });
    let branch = |request| {
        let request = Some(request);
        vec![etcd::RequestOp { request }]
    };
    proposal.command = Some(Encoded::Txn(etcd::TxnRequest {
        compare: Vec::new(),
        success: branch(command),
        failure: branch(attachment),
    }));
}

/// Removes the attachment of a proposal, if it has one.
///
/// # Errors
/// The attachment or its command cannot be decoded.
pub fn detach(proposal: &mut pb::Proposal) -> Result<Option<pb::Attachment>, ConvertError> {
    let Some(Encoded::Txn(envelope)) = &mut proposal.command else {
        return Ok(None);
    };
    let Some(encoded) = attachment_of(envelope) else {
        return Ok(None);
    };
    let attachment = pb::Attachment::decode(encoded);
    let attachment = attachment.map_err(|_| ConvertError::Unknown("attachment"))?;
    proposal.command = Some(match envelope.success.pop().and_then(|op| op.request) {
        Some(Request::RequestPut(put)) => Encoded::Put(put),
        Some(Request::RequestDeleteRange(delete)) => Encoded::DeleteRange(delete),
        Some(Request::RequestTxn(txn)) => Encoded::Txn(txn),
        _ => return Err(ConvertError::Unknown("command")),
    });
    Ok(Some(attachment))
}

fn attachment_of(txn: &etcd::TxnRequest) -> Option<Bytes> {
    match &txn.failure.first()?.request {
        Some(Request::RequestPut(put)) if put.key.is_empty() => Some(put.value.clone()),
        _ => None,
    }
}

pub(super) fn history_to_pb(history: &HistoryOp) -> pb::Attachment {
    let encode = |version: &VersionOp| pb::ConfigVersion {
        note: version.note.clone(),
        trim_through: version.trim_through.0,
        records: Some(txn_to_pb(&version.records)),
    };
    pb::Attachment {
        success: history.success.as_ref().map(encode),
        failure: history.failure.as_ref().map(encode),
        ..pb::Attachment::default()
    }
}

pub(super) fn history_from_pb(attachment: pb::Attachment) -> Result<HistoryOp, ConvertError> {
    let decode = |version: pb::ConfigVersion| -> Result<VersionOp, ConvertError> {
        Ok(VersionOp {
            note: version.note,
            trim_through: ConfigRevision(version.trim_through),
            records: txn_from_pb(version.records.unwrap_or_default())?,
        })
    };
    Ok(HistoryOp {
        success: attachment.success.map(decode).transpose()?,
        failure: attachment.failure.map(decode).transpose()?,
    })
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Command, DeleteOp, KeyRange, Op, Proposal, PutOp, TxnOp};

    use super::*;
    use crate::convert::{proposal_from_pb, proposal_to_pb};

    #[test]
    fn a_recorded_command_survives_the_log() {
        let txn = TxnOp {
            failure: vec![Op::Put(PutOp::new("b", "2"))],
            ..TxnOp::default()
        };
        let recorded = HistoryOp {
            success: None,
            failure: Some(VersionOp {
                note: "note".into(),
                trim_through: ConfigRevision(7),
                records: txn.clone(),
            }),
        };
        for command in [
            Command::Put(PutOp::new("a", "1")),
            Command::Delete(DeleteOp::new(KeyRange::all())),
            Command::Txn(txn),
        ] {
            for history in [None, Some(HistoryOp::default()), Some(recorded.clone())] {
                let proposal = Proposal {
                    history: history.map(Box::new),
                    ..Proposal::new(command.clone())
                };
                let bytes = proposal_to_pb(&proposal).encode_to_vec();
                let decoded = pb::Proposal::decode(&bytes[..]).unwrap();
                assert_eq!(proposal_from_pb(decoded), Ok(proposal));
            }
        }
    }
}
