//! etcd's KV service.
//!
//! It checks request sizes and selects the image that serves a read. Writes go to [`Writer`].

use futures_util::stream::{self, BoxStream, StreamExt};
use prost::Message;
use store_api::etcdserverpb::kv_server::Kv;
use store_api::etcdserverpb::request_op::Request as Op;
use store_api::verdict::{CHECK_DOCUMENTS_KEY, Proposed};
use store_api::{errors, etcdserverpb as pb};
use store_mvcc::{Caller, Command, Image, ProposalId, RangeResult, SharedKeyValue};
use store_raft::{Store, convert};
use tonic::{Extensions, Request, Response, Status};

use crate::auth::guard::caller_of;
use crate::corruption;
use crate::document::check::DocumentCheck;
use crate::limits::Limits;
use crate::read::Reader;
use crate::request::deadline::LeaderDeadline;
use crate::request::header::HeaderBuilder;
use crate::request::response::{
    self, CommandResponse, WriteOutcome, auth_error, command_error, unexpected_response,
};
use crate::request::write_id::write_id_of;
use crate::request::{held, offload};
use crate::write::{Submission, TxnLimit, Writer};

/// The first chunk of a streamed range is small, so that the client gets data early.
const FIRST_CHUNK_KEYS: usize = 10;
/// A later chunk is closed once it reaches this size.
const CHUNK_BYTES: usize = 1 << 20;

/// Serves reads and writes on any node.
#[derive(Clone)]
pub(crate) struct KvService {
    store: Store,
    writer: Writer,
    reader: Reader,
    headers: HeaderBuilder,
    limits: Limits,
    documents: DocumentCheck,
}

/// The parts of a write request besides its message.
struct WriteCall {
    id: Option<ProposalId>,
    caller: Caller,
    extensions: Extensions,
    checks_documents: bool,
    leader_deadline: LeaderDeadline,
}

impl KvService {
    pub(crate) fn new(
        store: Store,
        writer: Writer,
        reader: Reader,
        headers: HeaderBuilder,
        limits: Limits,
        documents: DocumentCheck,
    ) -> Self {
        Self {
            store,
            writer,
            reader,
            headers,
            limits,
            documents,
        }
    }

    /// Splits a request into its message, caller and deadline.
    #[inline]
    fn split_request<T>(&self, request: Request<T>) -> (T, Caller, LeaderDeadline) {
        let leader_deadline = LeaderDeadline::of(request.metadata(), &self.limits);
        let caller = caller_of(&request);
        (request.into_inner(), caller, leader_deadline)
    }

    /// Like [`Self::split_request`], and also returns the extensions, which identify the author.
    fn split_write<T>(&self, request: Request<T>) -> Result<(T, WriteCall), Status> {
        let id = write_id_of(request.metadata())?;
        let leader_deadline = LeaderDeadline::of(request.metadata(), &self.limits);
        let caller = caller_of(&request);
        let (metadata, extensions, message) = request.into_parts();
        let call = WriteCall {
            id,
            caller,
            extensions,
            checks_documents: rpc::header(metadata.as_ref(), CHECK_DOCUMENTS_KEY).is_some(),
            leader_deadline,
        };
        Ok((message, call))
    }

    fn check_size(&self, request: &impl Message) -> Result<(), Status> {
        if request.encoded_len() > self.limits.request_bytes {
            return Err(Proposed::No.mark(errors::request_too_large()));
        }
        Ok(())
    }

    /// The image that serves a read.
    async fn image(
        &self,
        consistency: Consistency,
        leader_deadline: LeaderDeadline,
    ) -> Result<Image, Status> {
        if let Consistency::Serializable { revision } = consistency {
            let local = self.store.image();
            if revision <= local.revision() {
                return Ok(local);
            }
        }
        self.reader.linearizable(leader_deadline).await
    }

    /// Returns the revision that was read, and the result.
    async fn read_range(
        &self,
        request: pb::RangeRequest,
        caller: &Caller,
        leader_deadline: LeaderDeadline,
    ) -> Result<(i64, RangeResult), Status> {
        let consistency = Consistency::of(&request);
        let is_quick = request.range_end.is_empty() && request.revision == 0;
        // The sort options are the only enum fields of a range, so nothing else can be invalid.
        let op = convert::range_from_pb(request).map_err(|_| errors::invalid_sort_option())?;
        op.validate().map_err(|error| command_error(&error))?;
        let read = |image: &Image| -> Result<(i64, RangeResult), Status> {
            // Authorize on the same image that is read.
            let authorized = image.auth().check_read(caller, &op.range);
            authorized.map_err(auth_error)?;
            let result = offload::range(image, &op).map_err(|error| command_error(&error))?;
            Ok((image.revision(), result))
        };
        match consistency {
            _ if !is_quick => read(&self.image(consistency, leader_deadline).await?),
            Consistency::Serializable { .. } => self.store.check_image(read),
            Consistency::Linearizable => self.reader.read(leader_deadline, read).await?,
        }
    }

    async fn write(
        &self,
        call: &WriteCall,
        command: Command,
    ) -> Result<(CommandResponse, pb::ResponseHeader), Status> {
        let context = self.writer.context_of(&command, &call.extensions);
        let mut write = Submission::new(&call.caller, command, call.leader_deadline);
        (write.context, write.proposal.id) = (context, call.id.clone());
        write.call = Some(&call.extensions);
        if call.checks_documents {
            Box::pin(self.documents.run(&write.proposal, call.leader_deadline)).await?;
        }
        let outcome = self
            .writer
            .submit_limited(&mut write, TxnLimit::Client)
            .await?;
        let WriteOutcome {
            revision, response, ..
        } = outcome;
        Ok((response, self.headers.at(revision)))
    }
}

/// The consistency of a read, ordered from weaker to stronger.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Consistency {
    /// May be stale, but must include `revision`, which the client may have seen on another node.
    Serializable { revision: i64 },
    /// Includes every write that was acknowledged before the read started.
    Linearizable,
}

impl Consistency {
    fn of(range: &pb::RangeRequest) -> Self {
        if range.serializable {
            let revision = range.revision;
            Self::Serializable { revision }
        } else {
            Self::Linearizable
        }
    }

    /// A transaction is serializable if all its operations are serializable ranges. One that only
    /// compares is linearizable.
    fn of_txn(request: &pb::TxnRequest) -> Self {
        let ops = request.success.iter().chain(&request.failure);
        let levels = ops.map(|op| match &op.request {
            Some(Op::RequestRange(range)) => Self::of(range),
            _ => Self::Linearizable,
        });
        levels.max().unwrap_or(Self::Linearizable)
    }
}

impl Kv for KvService {
    type RangeStreamStream = BoxStream<'static, Result<pb::RangeStreamResponse, Status>>;

    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let (request, caller, leader_deadline) = self.split_request(request);
        let (revision, result) = self.read_range(request, &caller, leader_deadline).await?;
        let header = Some(self.headers.at(revision));
        Ok(held::read(
            result.kvs.len(),
            pb::RangeResponse {
                header,
                ..response::range(result)
            },
        ))
    }

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (request, caller, leader_deadline) = self.split_request(request);
        if !is_streamable(&request) {
            return Err(Status::unimplemented(
                "etcdserver: a range with a sort order or a revision filter is not streamed; \
                 use Range",
            ));
        }
        let (revision, result) = self.read_range(request, &caller, leader_deadline).await?;
        let header = self.headers.at(revision);
        let store = self.store.clone();
        let memory = rpc::HeldMemory::charge(size_of_val(&result.kvs[..]));
        let chunks = chunks(result, header);
        let chunks = chunks.map(move |chunk| {
            let _held = &memory;
            corruption::check(&store).and(chunk)
        });
        Ok(Response::new(chunks.boxed()))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let (request, call) = self.split_write(request)?;
        self.check_size(&request)?;
        match self
            .write(&call, Command::Put(convert::put_from_pb(request)))
            .await?
        {
            (CommandResponse::Put(response), header) => Ok(held::written(
                response.prev_kv.iter().len(),
                pb::PutResponse {
                    header: Some(header),
                    ..response
                },
            )),
            _ => Err(unexpected_response()),
        }
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let (request, call) = self.split_write(request)?;
        self.check_size(&request)?;
        match self
            .write(&call, Command::Delete(convert::delete_from_pb(request)))
            .await?
        {
            (CommandResponse::Delete(response), header) => Ok(held::written(
                response.prev_kvs.len(),
                pb::DeleteRangeResponse {
                    header: Some(header),
                    ..response
                },
            )),
            _ => Err(unexpected_response()),
        }
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let (request, call) = self.split_write(request)?;
        self.check_size(&request)?;
        let consistency = Consistency::of_txn(&request);
        let txn = convert::txn_from_pb(request).map_err(|error| {
            Proposed::No.mark(Status::invalid_argument(format!("etcdserver: {error}")))
        })?;
        if txn.is_read_only() {
            txn.validate(self.limits.txn_ops)
                .map_err(|error| command_error(&error))?;
            // Clients treat every transaction as a write, so state that nothing was proposed.
            let image = self.image(consistency, call.leader_deadline).await;
            let image = image.map_err(|status| Proposed::No.mark(status))?;
            let command = Command::Txn(txn);
            let authorized = image.check_command(&call.caller, &command);
            authorized.map_err(auth_error)?;
            let Command::Txn(txn) = command else {
                return Err(unexpected_response());
            };
            let result = offload::read_txn(&image, &txn).map_err(|error| command_error(&error))?;
            let header = Some(self.headers.at(image.revision()));
            let response = response::txn(result, image.revision());
            return Ok(held::read(
                held::count_keys(&response),
                pb::TxnResponse { header, ..response },
            ));
        }
        match self.write(&call, Command::Txn(txn)).await? {
            (CommandResponse::Txn(response), header) => Ok(held::written(
                held::count_keys(&response),
                pb::TxnResponse {
                    header: Some(header),
                    ..response
                },
            )),
            _ => Err(unexpected_response()),
        }
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        // Compaction is always physical: apply drops the old versions.
        let (request, call) = self.split_write(request)?;
        let revision = request.revision;
        let command = Command::Compact { revision };
        // It runs in steps, which have no receipt.
        let call = WriteCall { id: None, ..call };
        match self.write(&call, command).await? {
            (CommandResponse::Compact(_), header) => Ok(Response::new(pb::CompactionResponse {
                header: Some(header),
            })),
            _ => Err(unexpected_response()),
        }
    }
}

fn is_streamable(request: &pb::RangeRequest) -> bool {
    request.sort_order <= pb::range_request::SortOrder::Ascend.into()
        && request.sort_target == 0
        && request.min_mod_revision == 0
        && request.max_mod_revision == 0
        && request.min_create_revision == 0
        && request.max_create_revision == 0
}

/// Streams the result in chunks, each built when the previous one was taken. The key-values are
/// shared with the image, so a slow client costs little memory.
fn chunks(
    result: RangeResult,
    header: pb::ResponseHeader,
) -> impl futures_util::Stream<Item = Result<pb::RangeStreamResponse, Status>> {
    let (more, count) = (result.more, i64::try_from(result.count).unwrap_or(i64::MAX));
    let mut remaining = result.kvs.into_iter();
    let mut first = true;
    let next = move || {
        let keys_max = if std::mem::take(&mut first) {
            FIRST_CHUNK_KEYS
        } else {
            usize::MAX
        };
        let kvs = take_chunk(&mut remaining, keys_max);
        let chunk = pb::RangeResponse {
            kvs,
            ..Default::default()
        };
        let last = remaining.as_slice().is_empty();
        let chunk = if last {
            pb::RangeResponse {
                header: Some(header),
                more,
                count,
                ..chunk
            }
        } else {
            chunk
        };
        (chunk, last)
    };
    stream::unfold(Some(next), async |next| {
        let mut next = next?;
        let (chunk, last) = next();
        let chunk = pb::RangeStreamResponse {
            range_response: Some(chunk),
        };
        Some((Ok(chunk), if last { None } else { Some(next) }))
    })
}

fn take_chunk(
    remaining: &mut std::vec::IntoIter<SharedKeyValue>,
    keys_max: usize,
) -> Vec<store_api::mvccpb::KeyValue> {
    let mut bytes = 0;
    let mut kvs = Vec::new();
    while bytes < CHUNK_BYTES && kvs.len() < keys_max {
        let Some(kv) = remaining.next() else { break };
        bytes += kv.key().len() + kv.value().len();
        kvs.push(convert::kv_to_pb(&kv));
    }
    kvs
}
