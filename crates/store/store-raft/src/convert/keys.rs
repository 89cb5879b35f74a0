//! Encodes the key history, and the operations on it.
//!
//! The history is stored in *parts*: a head with the scopes, then one part for each version.

use bytes::Bytes;
use prost::Message;
use store_api::keyspb;
use store_api::keyspb::content::State;
use store_api::skeinpb::{self as pb, KeysOpKind as Kind};
use store_mvcc::{
    Content, Expectation, HistoryScope, KeyHistory, KeyVersion, KeysOp, Moment, Unchanged,
};

use super::ConvertError;

#[derive(Clone, PartialEq, Message)]
struct Part {
    /// In the head, the last number that was used.
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(message, repeated, tag = "2")]
    scopes: Vec<Scope>,
    /// A version, as the change that made it. `before` is not stored.
    #[prost(message, optional, tag = "3")]
    version: Option<keyspb::Change>,
    /// The version's message. There is none below cluster version 0.6.
    #[prost(string, optional, tag = "10")]
    message: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
struct Scope {
    #[prost(bytes = "vec", tag = "1")]
    prefix: Vec<u8>,
    #[prost(uint64, tag = "2")]
    versions: u64,
    #[prost(int64, tag = "3")]
    revision: i64,
    #[prost(uint64, tag = "4")]
    time_ms: u64,
    #[prost(uint64, optional, tag = "5")]
    retired_at_ms: Option<u64>,
}

/// Encodes what a key held.
pub fn content_to_pb(content: &Content) -> keyspb::Content {
    let state = match content {
        Content::Value(_) => State::Value,
        Content::Absent => State::Absent,
        Content::Leased => State::Leased,
        Content::Erased => State::Erased,
        Content::Unknown => State::Unknown,
    };
    keyspb::Content {
        state: state.into(),
        value: content.value().cloned().unwrap_or_default(),
    }
}

/// Decodes a condition on a prefix.
pub fn unchanged_from_pb(
    keyspb::Unchanged {
        prefix,
        revision,
        count,
    }: keyspb::Unchanged,
) -> Unchanged {
    Unchanged {
        prefix,
        revision,
        count,
    }
}

/// A store without scopes has no parts, so older versions can read it.
pub(crate) fn head_part(history: &KeyHistory) -> Option<Bytes> {
    let encode = |scope: &HistoryScope| Scope {
        prefix: scope.prefix.to_vec(),
        versions: scope.versions,
        revision: scope.start.revision,
        time_ms: scope.start.time_ms,
        retired_at_ms: scope.retired_at_ms,
    };
    let head = Part {
        number: history.last_number(),
        scopes: history.scopes().iter().map(encode).collect(),
        version: None,
        message: None,
    };
    (!head.scopes.is_empty()).then(|| head.encode_to_vec().into())
}

pub(crate) fn version_part(key: &Bytes, version: &KeyVersion) -> Bytes {
    let change = keyspb::Change {
        key: key.clone(),
        revision: version.since.revision,
        time_ms: version.since.time_ms,
        author: version.author.as_deref().unwrap_or_default().to_owned(),
        before: None,
        after: Some(content_to_pb(&version.content)),
    };
    Part {
        number: version.number,
        scopes: Vec::new(),
        version: Some(change),
        message: version.message.as_deref().map(str::to_owned),
    }
    .encode_to_vec()
    .into()
}

/// `edit` gets the key and the value of a version before they are kept.
pub(crate) fn load_part(
    history: &mut KeyHistory,
    part: Bytes,
    edit: impl FnOnce(&[u8], &mut Bytes),
) -> Result<(), ConvertError> {
    let unknown = ConvertError::Unknown("part of the key history");
    let Part {
        number,
        scopes,
        version,
        message,
    } = Part::decode(part).map_err(|_| unknown)?;
    let decode = |Scope {
                      prefix,
                      versions,
                      revision,
                      time_ms,
                      retired_at_ms,
                  }| HistoryScope {
        prefix: prefix.into(),
        versions,
        start: Moment { revision, time_ms },
        retired_at_ms,
    };
    let change = match (version, history.scopes().is_empty()) {
        (None, true) if !scopes.is_empty() => {
            *history = KeyHistory::new(scopes.into_iter().map(decode).collect(), number);
            return Ok(());
        }
        (Some(change), false) => change,
        _ => return Err(unknown),
    };
    let mut after = change.after.ok_or(unknown)?;
    edit(&change.key, &mut after.value);
    let content = match State::try_from(after.state) {
        Ok(State::Value) => Content::Value(Bytes::copy_from_slice(&after.value)),
        Ok(State::Absent) => Content::Absent,
        Ok(State::Leased) => Content::Leased,
        Ok(State::Erased) => Content::Erased,
        Ok(State::Unknown) => Content::Unknown,
        Ok(State::Omitted) | Err(_) => return Err(unknown),
    };
    let since = Moment {
        revision: change.revision,
        time_ms: change.time_ms,
    };
    let author = (!change.author.is_empty()).then(|| change.author.into());
    history.push(
        &change.key,
        KeyVersion {
            number,
            since,
            author,
            message: message.map(Into::into),
            content,
        },
    );
    Ok(())
}

pub(super) fn op_to_pb(op: &KeysOp) -> pb::KeysOp {
    let encode = |kind: Kind, key: &Bytes, revisions| pb::KeysOp {
        kind: kind.into(),
        key: key.clone(),
        revisions,
        ..pb::KeysOp::default()
    };
    match op {
        KeysOp::Expect(expected) => pb::KeysOp {
            unchanged: expected.unchanged.as_ref().map(|it| keyspb::Unchanged {
                prefix: it.prefix.clone(),
                revision: it.revision,
                count: it.count,
            }),
            message: expected.message.as_deref().map(str::to_owned),
            ..encode(Kind::Expect, &Bytes::new(), expected.mod_revisions.clone())
        },
        KeysOp::Erase { key, revisions } => {
            encode(Kind::Erase, key, vec![*revisions.start(), *revisions.end()])
        }
        KeysOp::Trim { prefix, through } => pb::KeysOp {
            time_ms: through.time_ms,
            ..encode(Kind::Trim, prefix, vec![through.revision])
        },
        KeysOp::Evict {
            prefix,
            through,
            spared,
            keeps_current,
        } => pb::KeysOp {
            time_ms: through.time_ms,
            spared: Some(pb::SparedKeys {
                keys: spared.iter().cloned().collect(),
                keeps_current: *keeps_current,
            }),
            ..encode(Kind::Trim, prefix, vec![through.revision])
        },
        KeysOp::DropScope(prefix) => encode(Kind::DropScope, prefix, Vec::new()),
    }
}

pub(super) fn op_from_pb(op: pb::KeysOp) -> Result<KeysOp, ConvertError> {
    Ok(match (Kind::try_from(op.kind), &op.revisions[..]) {
        (Ok(Kind::Expect), _) => KeysOp::Expect(Expectation {
            mod_revisions: op.revisions,
            unchanged: op.unchanged.map(unchanged_from_pb),
            message: op.message.map(Into::into),
        }),
        (Ok(Kind::Erase), &[first, last]) => KeysOp::Erase {
            key: op.key,
            revisions: first..=last,
        },
        (Ok(Kind::Trim), &[revision]) => {
            // A scope keeps its prefix, which must not hold on to the log entry.
            let (prefix, time_ms) = (Bytes::copy_from_slice(&op.key), op.time_ms);
            let through = Moment { revision, time_ms };
            match op.spared {
                None => KeysOp::Trim { prefix, through },
                Some(spared) => KeysOp::Evict {
                    prefix,
                    through,
                    spared: spared.keys.into_iter().collect(),
                    keeps_current: spared.keeps_current,
                },
            }
        }
        (Ok(Kind::DropScope), []) => KeysOp::DropScope(op.key),
        _ => return Err(ConvertError::Unknown("operation on keys")),
    })
}
