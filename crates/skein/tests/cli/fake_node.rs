//! A scripted fake node on a real socket.
//!
//! It implements `skein.v1.Mesh`, and keeps keys in a map. Replication, admission and
//! routing are covered by the integration tests.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use control_api::change::changes_server::ChangesServer;
use control_api::change::proposals_server::ProposalsServer;
use control_api::change::rollouts_server::RolloutsServer;
use control_api::v1::mesh_server::{Mesh, MeshServer};
use control_api::v1::{self, ExplainRequest};
use lifecycle::ShutdownTrigger;
use parking_lot::Mutex;
use rpc::{Port, Protocols, Services};
use store_api::etcdserverpb::kv_server::{Kv, KvServer};
use store_api::etcdserverpb::maintenance_server::{Maintenance, MaintenanceServer};
use store_api::etcdserverpb::{self as pb, ResponseHeader};
use store_api::mvccpb::KeyValue;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

use crate::fake_changes::{ChangeScript, ChangeService};

/// The node's scripted responses and the requests that it received.
#[derive(Debug, Default)]
pub(crate) struct Script {
    /// Returned in order; the last one repeats.
    pub(crate) statuses: VecDeque<v1::StatusResponse>,
    pub(crate) explain: Bytes,
    pub(crate) graph: Bytes,
    pub(crate) keys: BTreeMap<Bytes, Bytes>,
    /// The chunks of a snapshot, and what the stream does after them.
    pub(crate) snapshot: (Vec<Bytes>, StreamEnd),
    pub(crate) explained: Vec<ExplainRequest>,
}

/// What a stream does after its last chunk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum StreamEnd {
    /// It ends normally.
    #[default]
    End,
    /// It fails because the node stops.
    Stop,
    /// It stays open without sending anything.
    Stall,
}

/// A running fake node; stops when dropped.
pub(crate) struct FakeNode {
    pub(crate) address: SocketAddr,
    script: Arc<Mutex<Script>>,
    changes: ChangeService,
    _runtime: Runtime,
}

impl FakeNode {
    /// A node that follows `script`. It has no services for config changes.
    pub(crate) fn start(script: Script) -> Self {
        Self::serve(script, Services::default(), ChangeService::default())
    }

    /// A node that also has the services for config changes and roll-outs.
    pub(crate) fn start_with_changes(script: Script, changes: ChangeScript) -> Self {
        let changes = ChangeService(Arc::new(Mutex::new(changes)));
        let services = Services::default()
            .with(ChangesServer::new(changes.clone()))
            .with(ProposalsServer::new(changes.clone()))
            .with(RolloutsServer::new(changes.clone()));
        Self::serve(script, services, changes)
    }

    fn serve(script: Script, services: Services, changes: ChangeService) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let script = Arc::new(Mutex::new(script));
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let service = Service(Arc::clone(&script));
        let services = services
            .with(MeshServer::new(service.clone()))
            .with(MaintenanceServer::new(service.clone()))
            .with(KvServer::new(service));
        runtime.spawn(async move {
            // The server stops when the runtime is dropped.
            let (_stop, shutdown) = ShutdownTrigger::new();
            let port = Port::plain(Protocols::Http2);
            rpc::serve(listener, port, Arc::new(services), shutdown).await;
        });
        Self {
            address,
            script,
            changes,
            _runtime: runtime,
        }
    }

    /// Reads or changes the script while the node runs.
    pub(crate) fn script<T>(&self, read: impl FnOnce(&mut Script) -> T) -> T {
        read(&mut self.script.lock())
    }

    /// Like [`Self::script`], for config changes and roll-outs.
    pub(crate) fn changes<T>(&self, read: impl FnOnce(&mut ChangeScript) -> T) -> T {
        read(&mut self.changes.0.lock())
    }
}

#[derive(Clone)]
struct Service(Arc<Mutex<Script>>);

const REVISION: i64 = 7;

#[allow(clippy::unnecessary_wraps, reason = "the form of the messages' field")]
fn header() -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision: REVISION,
        ..Default::default()
    })
}

impl Mesh for Service {
    async fn status(
        &self,
        _: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        let statuses = &mut self.0.lock().statuses;
        let next = if statuses.len() > 1 {
            statuses.pop_front()
        } else {
            statuses.front().cloned()
        };
        next.map(Response::new)
            .ok_or_else(|| Status::internal("no status was scripted"))
    }

    async fn peers(
        &self,
        _: Request<v1::PeersRequest>,
    ) -> Result<Response<v1::PeersResponse>, Status> {
        Ok(Response::new(v1::PeersResponse::default()))
    }

    async fn explain(
        &self,
        request: Request<ExplainRequest>,
    ) -> Result<Response<v1::ExplainResponse>, Status> {
        let mut script = self.0.lock();
        script.explained.push(request.into_inner());
        let json = script.explain.clone();
        Ok(Response::new(v1::ExplainResponse {
            json,
            answered_by: "fake".into(),
        }))
    }

    async fn graph(
        &self,
        _: Request<v1::GraphRequest>,
    ) -> Result<Response<v1::GraphResponse>, Status> {
        let json = self.0.lock().graph.clone();
        Ok(Response::new(v1::GraphResponse {
            json,
            answered_by: "fake".into(),
        }))
    }
}

impl Kv for Service {
    type RangeStreamStream = tokio_stream::Empty<Result<pb::RangeStreamResponse, Status>>;

    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let range = request.into_inner();
        let script = self.0.lock();
        let within = |key: &Bytes| match range.range_end.is_empty() {
            true => *key == range.key,
            false => *key >= range.key && (*key < range.range_end || range.range_end == "\0"),
        };
        let rows = script.keys.iter().filter(|(key, _)| within(key));
        let entry = |(key, value): (&Bytes, &Bytes)| KeyValue {
            key: key.clone(),
            value: value.clone(),
            mod_revision: REVISION,
            ..Default::default()
        };
        let kvs: Vec<_> = rows.map(entry).collect();
        let count = kvs.len().try_into().unwrap();
        Ok(Response::new(pb::RangeResponse {
            header: header(),
            kvs,
            more: false,
            count,
        }))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let pb::PutRequest { key, value, .. } = request.into_inner();
        self.0.lock().keys.insert(key, value);
        Ok(Response::new(pb::PutResponse {
            header: header(),
            ..Default::default()
        }))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let removed = self.0.lock().keys.remove(&request.into_inner().key);
        let deleted = i64::from(removed.is_some());
        Ok(Response::new(pb::DeleteRangeResponse {
            header: header(),
            deleted,
            ..Default::default()
        }))
    }

    async fn range_stream(
        &self,
        _: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented("no command uses it"))
    }

    async fn txn(&self, _: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        Err(Status::unimplemented("no command uses it"))
    }

    async fn compact(
        &self,
        _: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        Err(Status::unimplemented("no command uses it"))
    }
}

fn unused<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("no command uses it"))
}

impl Maintenance for Service {
    type SnapshotStream =
        std::pin::Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

    async fn snapshot(
        &self,
        _: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let (chunks, ending) = self.0.lock().snapshot.clone();
        let response = |blob| {
            Ok(pb::SnapshotResponse {
                header: header(),
                blob,
                ..Default::default()
            })
        };
        let chunks = tokio_stream::iter(chunks).map(response);
        Ok(Response::new(match ending {
            StreamEnd::End => Box::pin(chunks),
            StreamEnd::Stop => {
                let stopped = Status::unavailable("etcdserver: server stopped");
                Box::pin(chunks.chain(tokio_stream::once(Err(stopped))))
            }
            StreamEnd::Stall => Box::pin(chunks.chain(tokio_stream::pending())),
        }))
    }

    async fn alarm(
        &self,
        _: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        unused()
    }

    async fn status(
        &self,
        _: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        unused()
    }

    async fn defragment(
        &self,
        _: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        unused()
    }

    async fn hash(
        &self,
        _: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        unused()
    }

    async fn hash_kv(
        &self,
        _: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        unused()
    }

    async fn move_leader(
        &self,
        _: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        unused()
    }

    async fn downgrade(
        &self,
        _: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        unused()
    }
}
