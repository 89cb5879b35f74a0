//! A server's end of `Reporting.Attach`: the streams over which it asks agents for their reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use control_api::report::{ReportCall, ReportReply, reporting_server};
use futures_util::StreamExt as _;
use futures_util::stream::{BoxStream, unfold};
use lifecycle::Shutdown;
use mesh_identity::Role;
use model::NodeName;
use node_trust::identity::verifier::MeshCaller;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tonic::{Request, Response, Status, Streaming};

use super::wire::FetchError;

/// The calls that wait to be sent to one agent. Further callers wait until their deadline.
const QUEUED_CALLS_MAX: usize = 16;
/// A new stream checks this many others on average, and drops those that have ended.
const CLEANUP_SHARE: usize = 64;
/// An agent's error message is truncated to this many characters.
const ERROR_CHARS_MAX: usize = 200;

/// The agents that have a stream to this server, by the name in their identity. Clones share them.
#[derive(Clone, Default)]
pub(super) struct AttachedAgents(Arc<Mutex<BTreeMap<NodeName, mpsc::Sender<QueuedCall>>>>);

struct QueuedCall {
    parts: Bytes,
    reply: oneshot::Sender<ReportReply>,
}

impl AttachedAgents {
    /// The report of the agent `name`.
    pub(super) async fn get(&self, name: &NodeName, parts: Bytes) -> Result<Bytes, FetchError> {
        let calls = self.0.lock().get(name).cloned();
        let (reply, replied) = oneshot::channel();
        let calls = calls.ok_or(FetchError::NotAttached)?;
        let sent = calls.send(QueuedCall { parts, reply }).await;
        sent.map_err(|_| FetchError::NotAttached)?;
        let ReportReply { report, error, .. } =
            replied.await.map_err(|_| FetchError::NotAttached)?;
        if error.is_empty() {
            return Ok(report);
        }
        let printable = error.chars().filter(|it| !it.is_control());
        Err(FetchError::Call(printable.take(ERROR_CHARS_MAX).collect()))
    }

    /// The agents whose streams are open.
    pub(super) fn names(&self) -> Vec<NodeName> {
        let agents = self.0.lock();
        let open = agents.iter().filter(|(_, calls)| !calls.is_closed());
        open.map(|(name, _)| name.clone()).collect()
    }

    /// Registers a stream, which ends the agent's previous one.
    fn attach(&self, name: NodeName) -> mpsc::Receiver<QueuedCall> {
        let (calls, queue) = mpsc::channel(QUEUED_CALLS_MAX);
        let mut agents = self.0.lock();
        // Not on every call, which would be quadratic when all agents connect.
        if rand::random_range(0..=agents.len() / CLEANUP_SHARE) == 0 {
            agents.retain(|_, calls| !calls.is_closed());
        }
        agents.insert(name, calls);
        queue
    }
}

/// Accepts the streams of agents.
pub struct ReportingService {
    pub(super) agents: AttachedAgents,
    pub(super) shutdown: Shutdown,
}

impl reporting_server::Reporting for ReportingService {
    type AttachStream = BoxStream<'static, Result<ReportCall, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<ReportReply>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let caller = request.extensions().get::<MeshCaller>();
        let agent = caller.filter(|caller| caller.role() == Role::Agent);
        let agent = agent.ok_or_else(|| {
            Status::permission_denied("skein: only an agent may attach to report")
        })?;
        let stream = AgentStream {
            queue: self.agents.attach(agent.record.name.clone()),
            replies: request.into_inner(),
            in_flight: BTreeMap::new(),
            last_id: 0,
            shutdown: self.shutdown.clone(),
        };
        let calls = unfold(stream, |mut stream| async move {
            Some((Ok(stream.next_call().await?), stream))
        });
        Ok(Response::new(calls.boxed()))
    }
}

/// The stream of one agent.
struct AgentStream {
    queue: mpsc::Receiver<QueuedCall>,
    replies: Streaming<ReportReply>,
    /// The callers that wait for a reply, by call id.
    in_flight: BTreeMap<u64, oneshot::Sender<ReportReply>>,
    last_id: u64,
    shutdown: Shutdown,
}

impl AgentStream {
    /// Delivers replies until there is a call to send. Returns `None` when the stream must end.
    async fn next_call(&mut self) -> Option<ReportCall> {
        loop {
            tokio::select! {
                queued = self.queue.recv() => {
                    let QueuedCall { parts, reply } = queued?;
                    self.last_id += 1;
                    self.in_flight.retain(|_, caller| !caller.is_closed());
                    self.in_flight.insert(self.last_id, reply);
                    return Some(ReportCall { id: self.last_id, parts });
                }
                // A client whose first message is awaited counts as stalled, and may be evicted.
                reply = self.replies.message(), if self.last_id > 0 => {
                    let reply = reply.ok()??;
                    if let Some(caller) = self.in_flight.remove(&reply.id) {
                        // The caller may have timed out.
                        let _ = caller.send(reply);
                    }
                }
                () = self.shutdown.requested() => return None,
            }
        }
    }
}
