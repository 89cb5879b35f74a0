//! The `Import` service, through which `skein import etcd` copies another store into this one.
//!
//! The rules are in the state machine. The guard has checked that the caller has the role root.

use model::RESERVED_PREFIX;
use prost::Message;
use rpc::MessageLimits;
use store_api::importpb as pb;
use store_api::importpb::import_server::{self, ImportServer};
use store_api::verdict::Proposed;
use store_mvcc::{Command, Image, Import, ImportError, ImportOp, ImportStep, KeyRange, Lease};
use store_raft::{PROPOSAL_BYTES_MAX, Store, convert};
use tonic::{Request, Response, Status};

use crate::auth::guard::caller_of;
use crate::limits::Limits;
use crate::read::Reader;
use crate::request::deadline::LeaderDeadline;
use crate::request::response::command_error;
use crate::write::Writer;

/// A page of key-values is closed once it reaches this size.
const PAGE_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub(crate) struct ImportService {
    pub(crate) writer: Writer,
    pub(crate) reader: Reader,
    pub(crate) limits: Limits,
}

impl ImportService {
    pub(crate) fn into_server(self) -> ImportServer<Self> {
        // The source may allow larger values than this store's clients can write.
        ImportServer::new(self).with_limits(MessageLimits {
            request: PROPOSAL_BYTES_MAX,
            ..MessageLimits::default()
        })
    }

    fn leader_deadline<T>(&self, request: &Request<T>) -> LeaderDeadline {
        LeaderDeadline::of(request.metadata(), &self.limits)
    }

    /// The import, if `session` owns it.
    async fn import(&self, session: u64, deadline: LeaderDeadline) -> Result<Import, Status> {
        let image = self.reader.linearizable(deadline).await?;
        let import = image.import().filter(|it| it.meta().session == session);
        let ended = || command_error(&ImportError::SessionEnded.into());
        import.cloned().ok_or_else(ended)
    }
}

impl import_server::Import for ImportService {
    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::ImportStatus>, Status> {
        let deadline = self.leader_deadline(&request);
        let image = self.reader.linearizable(deadline).await?;
        Ok(Response::new(status_of(&image)))
    }

    async fn write(
        &self,
        request: Request<pb::Step>,
    ) -> Result<Response<pb::ImportStatus>, Status> {
        let (caller, deadline) = (caller_of(&request), self.leader_deadline(&request));
        let op = convert::import_step_from_pb(request.into_inner()).map_err(|error| {
            Proposed::No.mark(Status::invalid_argument(format!("skein: {error}")))
        })?;
        let event = event_of(&op);
        let command = Command::Import(op);
        let outcome = self.writer.submit(&caller, command, deadline).await?;
        if let Some(event) = event {
            tracing::info!(revision = outcome.revision, "{event}");
        }
        let image = self.reader.linearizable(deadline).await;
        let image = image.map_err(|status| Proposed::Unknown.mark(status))?;
        Ok(Response::new(status_of(&image)))
    }

    async fn read_keys(
        &self,
        request: Request<pb::ReadKeysRequest>,
    ) -> Result<Response<pb::ReadKeysResponse>, Status> {
        let deadline = self.leader_deadline(&request);
        let pb::ReadKeysRequest { session, after } = request.into_inner();
        let import = self.import(session, deadline).await?;
        Ok(Response::new(page(import.copy(), &after)))
    }

    async fn read_leases(
        &self,
        request: Request<pb::ReadLeasesRequest>,
    ) -> Result<Response<pb::Leases>, Status> {
        let deadline = self.leader_deadline(&request);
        let import = self.import(request.get_ref().session, deadline).await?;
        let encode = |lease: &Lease| pb::Lease {
            id: lease.id,
            ttl: lease.ttl,
            remaining: (lease.remaining_ms(0) / 1_000).cast_signed(),
        };
        Ok(Response::new(pb::Leases {
            leases: import.copy().leases().map(encode).collect(),
            removed: Vec::new(),
        }))
    }
}

/// A warning for operators while an import holds back writes.
pub fn import_warning(store: &Store) -> Option<String> {
    store.image().import().map(|_| {
        "an import from etcd is in progress, and writes are refused; finish it with \
         `skein import etcd`, or cancel it with `skein import etcd --abort`"
            .to_owned()
    })
}

/// What to log after a step that opens or closes the store.
fn event_of(op: &ImportOp) -> Option<&'static str> {
    match op.step {
        ImportStep::Begin { .. } => Some("began an import; other writes are refused until it ends"),
        ImportStep::Finish { .. } => Some("finished the import"),
        ImportStep::Abort => Some("aborted the import"),
        _ => None,
    }
}

fn status_of(image: &Image) -> pb::ImportStatus {
    let progress = |import: &Import| {
        let (meta, copy) = (import.meta(), import.copy());
        let last_key = import.last_key().filter(|_| !meta.is_following);
        pb::Progress {
            last_key: last_key.unwrap_or_default().to_vec().into(),
            keys: copy.visible_len() as u64,
            leases: copy.lease_count() as u64,
            bytes: copy.resident_bytes(),
            ..convert::import_meta_to_pb(meta)
        }
    };
    pb::ImportStatus {
        progress: image.import().map(progress),
        store_revision: image.revision(),
        compact_revision: image.compact_revision(),
        finished_session: image.finished_import().map_or(0, |it| it.session),
    }
}

fn page(copy: &Image, after: &[u8]) -> pb::ReadKeysResponse {
    let rest = KeyRange::from_etcd([after, b"\0"].concat().into(), "\0".into());
    let (mut page, mut bytes) = (pb::ReadKeysResponse::default(), 0);
    let kvs = copy.live(&rest);
    for kv in kvs.filter(|kv| !kv.key().starts_with(RESERVED_PREFIX.as_bytes())) {
        let kv = convert::kv_to_pb(kv);
        bytes += kv.encoded_len();
        if bytes > PAGE_BYTES && !page.kvs.is_empty() {
            page.more = true;
            break;
        }
        page.kvs.push(kv);
    }
    page
}
