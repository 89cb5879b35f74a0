//! The encoding of one receipt: its id and length in a fixed form, for quick scans, then protobuf.

use bytes::{Buf, Bytes};
use model::ConfigRevision;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use store_api::skeinpb::Row;
use store_mvcc::{
    Caller, DeleteResult, GrantResult, Outcome, ProposalId, PutResult, RangeResult, Response,
    TxnResult,
};

use crate::convert;

/// The longest note that a proposal's id may have.
pub const NOTE_BYTES_MAX: usize = 512 << 10;

/// What a key-value counts as, besides its key and value.
const KV_BYTES: usize = 32;

/// What became of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Receipt {
    /// It was applied.
    Applied {
        /// Its result.
        outcome: Outcome,
        /// The note of its id.
        note: Option<Bytes>,
    },
    /// It was applied, but its result was too large to keep.
    TooLarge,
    /// It has not been applied, and never will be.
    Cancelled,
    /// Another user has used its id.
    Foreign,
    /// It may have been applied, but will not be from now on.
    Expired,
}

pub(super) struct Entry<'a> {
    pub(super) nonce: u64,
    pub(super) position: u64,
    body: &'a [u8],
}

#[derive(Message)]
struct Body {
    #[prost(string, tag = "1")]
    user: String,
    #[prost(bool, tag = "2")]
    is_cancelled: bool,
    #[prost(int64, tag = "3")]
    revision: i64,
    #[prost(uint64, tag = "4")]
    config_revision: u64,
    #[prost(message, optional, tag = "5")]
    response: Option<Stored>,
    #[prost(bytes = "bytes", optional, tag = "6")]
    note: Option<Bytes>,
}

/// A [`Response`] of any kind.
#[derive(Message)]
struct Stored {
    #[prost(enumeration = "Kind", tag = "1")]
    kind: i32,
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<Row>,
    /// A range has more keys, or a transaction succeeded.
    #[prost(bool, tag = "3")]
    flag: bool,
    /// The number of keys, or a lease's TTL.
    #[prost(int64, tag = "4")]
    count: i64,
    #[prost(int64, tag = "5")]
    lease: i64,
    #[prost(message, repeated, tag = "6")]
    parts: Vec<Self>,
}

#[derive(Debug, Clone, Copy, PartialEq, prost::Enumeration)]
#[repr(i32)]
enum Kind {
    Put = 0,
    Delete = 1,
    Range = 2,
    Txn = 3,
    Grant = 4,
    Revoke = 5,
}

/// Keeps the response only if its key-values fit into `budget` bytes.
pub(super) fn write(
    page: &mut Vec<u8>,
    caller: &Caller,
    id: &ProposalId,
    outcome: &Outcome,
    budget: usize,
) {
    page.extend_from_slice(&id.nonce.to_be_bytes());
    page.extend_from_slice(&id.position.to_be_bytes());
    page.extend_from_slice(&[0; 4]);
    let start = page.len();
    match &outcome.result {
        Ok(Response::Put(PutResult { prev: None })) if !id.cancels && id.note.is_none() => {
            encode_plain_put(page, caller, outcome);
        }
        _ => Body::new(caller, id, outcome, budget).encode_raw(page),
    }
    let length =
        u32::try_from(page.len() - start).expect("a proposal and its response are limited");
    page[start - 4..start].copy_from_slice(&length.to_be_bytes());
}

/// Writes the bytes of a [`Body`] without building one. Every member does this for most writes.
fn encode_plain_put(page: &mut Vec<u8>, caller: &Caller, outcome: &Outcome) {
    let user = user_of(caller);
    if !user.is_empty() {
        encode_key(1, WireType::LengthDelimited, page);
        encode_varint(user.len() as u64, page);
        page.extend_from_slice(user.as_bytes());
    }
    for (tag, value) in [
        (3, outcome.revision.cast_unsigned()),
        (4, outcome.config_revision.0),
    ] {
        if value != 0 {
            encode_key(tag, WireType::Varint, page);
            encode_varint(value, page);
        }
    }
    encode_key(5, WireType::LengthDelimited, page);
    page.push(0);
}

pub(super) fn split(mut page: &[u8]) -> impl Iterator<Item = Entry<'_>> {
    std::iter::from_fn(move || {
        let (nonce, position) = (page.try_get_u64().ok()?, page.try_get_u64().ok()?);
        let length = page.try_get_u32().ok()? as usize;
        Some(Entry {
            nonce,
            position,
            body: page.split_off(..length)?,
        })
    })
}

impl Entry<'_> {
    pub(super) fn has_id(&self, id: &ProposalId) -> bool {
        (self.nonce, self.position) == (id.nonce, id.position)
    }

    pub(super) fn read(&self, caller: &Caller) -> Receipt {
        match Body::decode(self.body) {
            Err(_) => Receipt::Expired,
            Ok(body) if body.user != user_of(caller) => Receipt::Foreign,
            Ok(body) if body.is_cancelled => Receipt::Cancelled,
            Ok(body) => match body.response.and_then(Stored::into_response) {
                Some(response) => Receipt::Applied {
                    outcome: Outcome {
                        revision: body.revision,
                        config_revision: ConfigRevision(body.config_revision),
                        result: Ok(response),
                    },
                    note: body.note,
                },
                None => Receipt::TooLarge,
            },
        }
    }
}

fn user_of(caller: &Caller) -> &str {
    match caller {
        Caller::User { name, .. } => name,
        Caller::Anonymous | Caller::Internal => "",
    }
}

impl Body {
    fn new(caller: &Caller, id: &ProposalId, outcome: &Outcome, mut budget: usize) -> Self {
        let response = outcome.result.as_ref().ok();
        Self {
            user: user_of(caller).to_owned(),
            is_cancelled: id.cancels,
            revision: outcome.revision,
            config_revision: outcome.config_revision.0,
            response: response.and_then(|it| Stored::new(it, &mut budget)),
            note: id.note.clone(),
        }
    }
}

impl Stored {
    /// Returns `None` if the key-values need more than `budget`.
    fn new(response: &Response, budget: &mut usize) -> Option<Self> {
        let mut stored = Self::default();
        let (kind, kvs) = match response {
            Response::Put(put) => (Kind::Put, put.prev.as_slice()),
            Response::Delete(delete) => {
                stored.count = delete.deleted.try_into().ok()?;
                (Kind::Delete, &delete.prev[..])
            }
            Response::Range(range) => {
                (stored.flag, stored.count) = (range.more, range.count.try_into().ok()?);
                (Kind::Range, &range.kvs[..])
            }
            Response::Txn(txn) => {
                let parts = txn.responses.iter().map(|part| Self::new(part, budget));
                (stored.flag, stored.parts) = (txn.succeeded, parts.collect::<Option<_>>()?);
                (Kind::Txn, &[][..])
            }
            Response::Grant(grant) => {
                (stored.lease, stored.count) = (grant.id, grant.ttl);
                (Kind::Grant, &[][..])
            }
            Response::Revoke => (Kind::Revoke, &[][..]),
            _ => return None,
        };
        stored.set_kind(kind);
        for kv in kvs {
            *budget = budget.checked_sub(KV_BYTES + kv.key().len() + kv.value().len())?;
            stored.kvs.push(convert::stored_kv_to_pb(kv));
        }
        Some(stored)
    }

    fn into_response(self) -> Option<Response> {
        let kvs = self.kvs.into_iter().map(convert::stored_kv_from_pb);
        let mut kvs = kvs.collect::<Result<Vec<_>, _>>().ok()?;
        let count = usize::try_from(self.count).ok();
        Some(match Kind::try_from(self.kind).ok()? {
            Kind::Put => Response::Put(PutResult { prev: kvs.pop() }),
            Kind::Delete => Response::Delete(DeleteResult {
                deleted: count?,
                prev: kvs,
            }),
            Kind::Range => Response::Range(RangeResult {
                kvs,
                more: self.flag,
                count: count?,
            }),
            Kind::Txn => Response::Txn(TxnResult {
                succeeded: self.flag,
                responses: self
                    .parts
                    .into_iter()
                    .map(Self::into_response)
                    .collect::<Option<_>>()?,
            }),
            Kind::Grant => Response::Grant(GrantResult {
                id: self.lease,
                ttl: self.count,
            }),
            Kind::Revoke => Response::Revoke,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_plain_put_has_the_bytes_of_its_body(
            name in proptest::option::of("[a-z]{1,200}"),
            revision in prop_oneof![Just(0), 0..i64::MAX],
            config_revision in prop_oneof![Just(0), any::<u64>()],
        ) {
            let caller = name.map_or(Caller::Anonymous, |name| Caller::User { name, revision: 1 });
            let outcome = Outcome {
                revision,
                config_revision: ConfigRevision(config_revision),
                result: Ok(Response::Put(PutResult { prev: None })),
            };
            let mut page = Vec::new();
            encode_plain_put(&mut page, &caller, &outcome);
            let body = Body::new(&caller, &ProposalId::default(), &outcome, 0);
            prop_assert_eq!(page, body.encode_to_vec());
        }
    }
}
