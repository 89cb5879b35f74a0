//! An agent's end of the feed: follows one server at a time, and resumes on another when that
//! fails.

mod subscribe;

use std::convert::Infallible;
use std::time::Duration;

use control_api::{MESSAGE_BYTES_MAX, agent as pb};
use lifecycle::supervisor;
use mesh_link::{Connection, Failover};
use model::{ConfigRevision, MeshId};
use node_base::blocking;
use node_base::state::feed::FeedStatus;
use node_base::state::phase::PhaseHandle;
use node_base::state::stamp::UNCONFIRMED;
use node_trust::identity::local::LocalIdentity;
use node_trust::secrets::data_keys::{DataKeyError, DataKeys};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prost::Message;
use telemetry::Registry;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Status, Streaming};

use crate::replica::{Replica, Update};
use crate::wire::{HEARTBEAT_INTERVAL, STAMP_KEY};

/// A server that sends nothing for this long loses the stream.
const RESPONSE_TIMEOUT: Duration = HEARTBEAT_INTERVAL.saturating_mul(4);
/// The size of all pages of one update. A larger one is dropped, and the agent tries again.
const UPDATE_BYTES_MAX: usize = 2 << 30;

/// Why a stream could not be opened, or ended.
#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error("{0}")]
    NoServer(String),
    #[error("{0}")]
    DataKey(#[from] DataKeyError),
    #[error("{}", .0.message())]
    Call(#[from] Status),
    #[error("the server did not respond in time")]
    Timeout(#[from] tokio::time::error::Elapsed),
    #[error("the server closed the stream")]
    Closed,
    #[error("an update is larger than {} GiB", UPDATE_BYTES_MAX >> 30)]
    TooLarge,
}

/// The metrics of an agent's stream.
#[derive(Debug, Default)]
pub struct ClientMetrics {
    connected: Gauge,
    failures: Counter,
    entries: Counter,
    sampled: Gauge,
}

impl ClientMetrics {
    pub fn register(&self, registry: &mut Registry) {
        let help = "1 while this agent streams from a server";
        registry.register("skein_agent_connected", help, self.connected.clone());
        let help = "Streams from servers that ended or could not be opened";
        registry.register("skein_agent_stream_failures", help, self.failures.clone());
        let help = "Resources, endpoints, module chunks and certificates received from servers";
        registry.register("skein_agent_entries_received", help, self.entries.clone());
        let help = "Services of whose instances this agent holds only a sample";
        registry.register("skein_agent_sampled_services", help, self.sampled.clone());
    }
}

/// The task that keeps an agent's replica current.
pub struct Client {
    pub replica: Replica,
    pub identity: LocalIdentity,
    pub data_keys: DataKeys,
    pub phase: PhaseHandle,
    pub metrics: ClientMetrics,
    /// The output.
    pub status: watch::Sender<FeedStatus>,
}

impl Client {
    /// Never returns.
    pub async fn run(mut self) {
        let mut failover = self.identity.link().failover();
        self.count_samples();
        loop {
            let selected = failover.select().await;
            let address = selected.as_ref().map(|it| it.server.to_string());
            let address = address.unwrap_or_default();
            let Err(error) = match selected {
                Ok(connection) => self.follow(connection, &mut failover).await,
                Err(error) => Err(StreamError::NoServer(error)),
            };
            self.metrics.failures.inc();
            // A removal is reported once, by the task that keeps the credentials.
            let is_removed = self.identity.is_removed();
            if self.metrics.connected.set(0) == 1 && !is_removed {
                tracing::warn!(server = address, %error, "the stream from a server ended");
            } else {
                tracing::debug!(server = address, %error, "failed to open a stream");
            }
            let delay = failover.failed();
            if failover.has_exhausted() && !is_removed {
                self.report_exhausted(&address, &error);
            }
            tokio::time::sleep(delay).await;
        }
    }

    /// Reports the first error only, because the status is gossiped.
    fn report_exhausted(&self, server: &str, error: &StreamError) {
        self.status.send_if_modified(|status| {
            if status.error.is_some() {
                return false;
            }
            let cause = match error {
                StreamError::NoServer(cause) => cause.clone(),
                _ => format!("server {server}: {error}"),
            };
            let text = format!("this agent gets no config from any server ({cause})");
            tracing::error!(error = text, "the proxy keeps serving; retrying");
            supervisor::status("no server; the proxy keeps serving");
            status.error = Some(text);
            true
        });
    }

    /// Applies the updates from `server` until its stream fails.
    async fn follow(
        &mut self,
        Connection { server, session }: Connection,
        failover: &mut Failover,
    ) -> Result<Infallible, StreamError> {
        let keys = self.data_keys.clone();
        let data_key = blocking::run(move || keys.agent_key()).await?;
        let mut request = self.replica.request(data_key.to_bytes());
        // Without digests, the server sends everything, and cannot know what to delete.
        let is_full = request.encoded_len() > MESSAGE_BYTES_MAX - subscribe::NAMES_BYTES_MAX;
        if is_full {
            request.digests.clear();
        }
        let stamp = self.replica.stamp.unwrap_or(UNCONFIRMED);
        request.digests.insert(STAMP_KEY.to_owned(), stamp);
        let subscribing = subscribe::open(session, request, self.replica.used_services());
        let mut responses = timeout(RESPONSE_TIMEOUT, subscribing).await??;

        let mut update = next_update(&mut responses).await?;
        if is_full {
            update.deleted = self.replica.missing_from(&update.entries);
        }
        self.replica.resume_at(&update.position);
        failover.succeeded();
        self.metrics.connected.set(1);
        let (entries, deleted) = (update.entries.len(), update.deleted.len());
        tracing::info!(%server, entries, deleted, "streaming from a server");
        supervisor::status(&format!("agent, streaming from {server}"));
        loop {
            self.apply(update).await;
            update = next_update(&mut responses).await?;
        }
    }

    async fn apply(&mut self, update: Update) {
        self.phase.park_if_stopping().await;
        self.metrics.entries.inc_by(update.entries.len() as u64);
        let current = FeedStatus {
            mesh_id: MeshId(update.position.mesh_id),
            config_revision: Some(ConfigRevision(update.position.config_revision)),
            staged_version: Some(ConfigRevision(update.position.staged_version))
                .filter(|it| it.0 > 0),
            error: None,
        };
        let replace = |it: &mut FeedStatus| std::mem::replace(it, current.clone()) != current;
        self.status.send_if_modified(replace);
        self.replica.apply(update).await;
        self.count_samples();
    }

    fn count_samples(&self) {
        let count = i64::try_from(self.replica.sampled_count());
        self.metrics.sampled.set(count.unwrap_or(i64::MAX));
    }
}

/// Collects the pages of the next update.
async fn next_update(
    responses: &mut Streaming<pb::SubscribeResponse>,
) -> Result<Update, StreamError> {
    let mut update = Update::default();
    let mut bytes = 0;
    loop {
        let page = timeout(RESPONSE_TIMEOUT, responses.message()).await??;
        let page = page.ok_or(StreamError::Closed)?;
        bytes += page.encoded_len();
        if bytes > UPDATE_BYTES_MAX {
            return Err(StreamError::TooLarge);
        }
        update.entries.extend(page.entries);
        update.deleted.extend(page.deleted);
        if let Some(position) = page.position {
            if let Some(entry) = update.entries.pop_if(|it| it.key == STAMP_KEY) {
                update.stamp = entry
                    .value
                    .first_chunk::<8>()
                    .copied()
                    .map(u64::from_be_bytes);
            }
            return Ok(Update { position, ..update });
        }
    }
}
