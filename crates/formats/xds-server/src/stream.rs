//! Runs a session on one gRPC stream.
//!
//! A response is computed only when the transport asks for one, so nothing queues up for a client
//! that does not read.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Status, Streaming};
use xds_resources::ResourceType;

use crate::clients::{ClientStatus, Clients, Registration};
use crate::message::SessionError;
use crate::metrics::Metrics;
use crate::session::Session;
use crate::snapshot::Snapshot;
use crate::source::{EarlierClusters, Source};
use crate::wire::{WireRequest, client_info};

/// How long a new stream may take to send its first request.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a client that is ahead of this node waits for the node to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// What all streams of a server share.
pub(crate) struct Shared {
    pub(crate) source: Arc<dyn Source>,
    pub(crate) clients: Clients,
    pub(crate) metrics: Metrics,
}

pub(crate) struct ClientStream<R> {
    shared: Arc<Shared>,
    id: String,
    requests: Streaming<R>,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    route_names: Option<watch::Sender<Vec<Arc<str>>>>,
    earlier_clusters: EarlierClusters,
    session: Session,
    /// Set while the client is ahead of this node.
    catch_up_deadline: Option<Instant>,
    registration: Registration,
    _permit: OwnedSemaphorePermit,
}

impl<R: WireRequest> ClientStream<R> {
    /// Reads the first request, and has the source admit the client.
    pub(crate) async fn open(
        shared: Arc<Shared>,
        call: tonic::Request<Streaming<R>>,
        address: Option<SocketAddr>,
        permit: OwnedSemaphorePermit,
    ) -> Result<Self, Status> {
        let (_, peer, mut requests) = call.into_parts();
        let first = timeout(FIRST_REQUEST_TIMEOUT, requests.message()).await;
        let Some(first) = first.unwrap_or(Ok(None))? else {
            return Err(Status::invalid_argument(
                "the stream sent no request; send a discovery request with the client's node",
            ));
        };
        let info = client_info(first.node())?;
        let mut admission = shared.source.admit(&peer, &info).await?;
        let snapshot = admission.snapshots.borrow_and_update().clone();
        let id = info.id.clone();
        tracing::debug!(client = id, "an xDS client connected");
        let registration = shared.clients.add(ClientStatus {
            info,
            address,
            identity: admission.identity,
            protocol: R::PROTOCOL,
            connected_at: SystemTime::now(),
            revision: None,
            is_synced: false,
            nacks: Vec::new(),
            listeners: Arc::default(),
        });
        let mut stream = Self {
            shared,
            id,
            requests,
            snapshots: admission.snapshots,
            route_names: admission.route_names,
            earlier_clusters: admission.earlier_clusters,
            session: Session::new(R::PROTOCOL, snapshot, Instant::now().into_std()),
            catch_up_deadline: None,
            registration,
            _permit: permit,
        };
        stream.receive(first)?;
        Ok(stream)
    }

    /// The next response, or `None` when the client has closed its side of the stream.
    pub(crate) async fn next(&mut self) -> Result<Option<R::Response>, Status> {
        loop {
            if self.snapshots.has_changed().map_err(|_| withdrawn())? {
                self.take_snapshot();
            }
            let now = Instant::now();
            self.check_catch_up(now)?;
            if let Some(revision) = self.session.take_revision_to_restore() {
                let clusters = (self.earlier_clusters)(revision).await;
                (self.session).restore_clusters(&clusters, Instant::now().into_std());
                continue;
            }
            let response = self.session.poll(now.into_std());
            let response = response.map_err(|error| self.disconnect(&error))?;
            self.registration.report(self.session.progress());
            if let Some(response) = response {
                self.shared.metrics.responses.inc(response.kind);
                return Ok(Some(R::response(&response)));
            }
            let deadline = self.session.deadline(now.into_std()).map(Instant::from_std);
            let deadline = self.catch_up_deadline.or(deadline);
            tokio::select! {
                request = self.requests.message() => match request? {
                    Some(request) => self.receive(request)?,
                    None => return Ok(None),
                },
                changed = self.snapshots.changed() => {
                    changed.map_err(|_| withdrawn())?;
                    self.take_snapshot();
                }
                () = sleep_until(deadline.unwrap_or(now)), if deadline.is_some() => {}
            }
        }
    }

    fn take_snapshot(&mut self) {
        let snapshot = self.snapshots.borrow_and_update().clone();
        self.session.update(snapshot);
    }

    fn receive(&mut self, request: R) -> Result<(), Status> {
        let Some(request) = request.into_request() else {
            tracing::debug!(
                client = self.id,
                "ignored an xDS request of an unknown type"
            );
            return Ok(());
        };
        let kind = request.kind;
        let earlier = self.session.nack(kind).cloned();
        if request.error.is_some() {
            self.shared.metrics.nacks.inc(kind);
        }
        let result = self.session.receive(request, Instant::now().into_std());
        result.map_err(|error| self.disconnect(&error))?;
        if kind == ResourceType::Listener {
            let names = self.session.listeners().cloned().collect();
            self.registration.report_listeners(names);
        }
        if kind == ResourceType::Route
            && let Some(names) = &self.route_names
            && !self.session.subscribed(kind).eq(names.borrow().iter())
        {
            names.send_replace(self.session.subscribed(kind).cloned().collect());
        }
        let nack = self.session.nack(kind);
        if let Some(nack) = nack.filter(|nack| Some(*nack) != earlier.as_ref()) {
            tracing::warn!(
                client = self.id,
                resource_type = kind.as_str(),
                revision = nack.revision,
                error = nack.message,
                "an xDS client rejected config"
            );
        }
        Ok(())
    }

    /// A node that is current may still have an older revision than the client: a roll-out holds
    /// it back, or the store was restored from a backup.
    fn check_catch_up(&mut self, now: Instant) -> Result<(), Status> {
        if !self.session.is_client_ahead() {
            self.catch_up_deadline = None;
        } else if *self.catch_up_deadline.get_or_insert(now + CATCH_UP_TIMEOUT) <= now {
            if !self.shared.source.is_current() {
                return Err(Status::unavailable(
                    "this node has older config than the client; connect to another node",
                ));
            }
            self.session.allow_older_revision();
            self.catch_up_deadline = None;
        }
        Ok(())
    }

    fn disconnect(&self, error: &SessionError) -> Status {
        tracing::warn!(client = self.id, error = %error, "disconnected an xDS client");
        Status::resource_exhausted(error.to_string())
    }
}

fn withdrawn() -> Status {
    Status::unavailable("this node no longer serves the stream; connect again")
}
