//! A watch that survives lost connections and failed nodes.
//!
//! The watcher tracks the first revision it has not delivered, and resumes from there on the next
//! endpoint. No event is lost or repeated, and no revision is split. If that revision has been
//! compacted, the watch fails rather than skip events.

mod stream;

use std::time::Duration;

use lifecycle::Backoff;
use store_api::errors;
use store_api::etcdserverpb::watch_client::WatchClient;
use store_api::etcdserverpb::watch_request::RequestUnion;
use store_api::etcdserverpb::{
    RangeRequest, ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse,
};
use store_api::mvccpb::Event;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use self::stream::OpenStream;
use crate::client::Client;
use crate::error::{ClientError, Tried, is_retryable_read, reason, timeout_reason};
use crate::keys::range_start;
use crate::kv::RESPONSE_BYTES_MAX;
use crate::probe::{Health, probe};

/// The pause between two rounds over the endpoints.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// The capacity of the request queue. A progress request that does not fit is dropped.
const REQUESTS_MAX: usize = 4;

/// The events of one or more complete revisions, in order.
#[derive(Debug, Clone, PartialEq)]
pub struct WatchBatch {
    /// All matching events up to this revision have now been delivered.
    pub revision: i64,
    /// The events; empty for a progress notification.
    pub events: Vec<Event>,
}

/// The error of a watch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The next revision has been compacted, or the store was restored or reverted. Read the keys
    /// again, then watch from that read's revision.
    #[error(
        "required revision has been compacted: history begins at revision {compact_revision}; \
         read the keys again and watch from there"
    )]
    Compacted {
        /// The oldest revision that the store still has.
        compact_revision: i64,
    },
    /// The store cancelled the watch.
    #[error("the store cancelled the watch: {reason}")]
    Canceled {
        /// The server's reason.
        reason: String,
    },
    /// No endpoint accepted the watch within the client's deadline. The position is kept, so
    /// calling [`Watcher::next`] again resumes the watch.
    #[error(transparent)]
    Unavailable(ClientError),
}

/// A running watch. Dropping it cancels the watch.
#[derive(Debug)]
pub struct Watcher {
    client: Client,
    request: WatchCreateRequest,
    /// The mesh whose revisions the position counts.
    mesh_id: Option<u64>,
    /// The highest revision before the position that the store is known to have reached.
    reached: i64,
    polls_progress: bool,
    stream: Option<OpenStream>,
    /// The next endpoint to try, as an offset from the preferred one.
    next_offset: usize,
    /// Whether to reject endpoints without a leader, which receive no events.
    needs_leader: bool,
    /// Whether to fall back on an endpoint without a leader, which can still replay its history.
    accepts_leaderless: bool,
}

/// What a watcher did next.
pub(crate) enum Step {
    Opened { has_leader: bool },
    Batch(WatchBatch),
    Closed,
}

/// Why an endpoint did not accept a watch.
enum OpenError {
    /// Another endpoint may accept it.
    TryNextEndpoint(Tried),
    /// The store rejected it.
    Final(String),
}

impl Client {
    /// Creates a watcher that starts at the request's `start_revision`, or for 0, when the first
    /// endpoint accepts it. It connects in [`Watcher::next`]. `watch_id` is ignored, because every
    /// watcher has its own stream.
    pub fn watch(&self, request: WatchCreateRequest) -> Watcher {
        let request = WatchCreateRequest {
            watch_id: 0,
            ..request
        };
        Watcher {
            client: self.clone(),
            request,
            mesh_id: None,
            reached: 0,
            polls_progress: false,
            stream: None,
            next_offset: 0,
            needs_leader: true,
            accepts_leaderless: true,
        }
    }
}

impl Watcher {
    /// Makes [`Watcher::next`] fail with `Unavailable` while no endpoint has a leader, instead of
    /// waiting silently until one has.
    #[must_use]
    pub fn require_leader(mut self) -> Self {
        self.accepts_leaderless = false;
        self
    }

    /// The first revision that has not been delivered; 0 until a watch without a start revision is
    /// open.
    pub fn next_revision(&self) -> i64 {
        self.request.start_revision
    }

    /// Waits for the next events or progress notification. Cancel safe: dropping the future loses
    /// nothing.
    ///
    /// # Errors
    /// [`WatchError`]. After `Unavailable`, it can be called again.
    pub async fn next(&mut self) -> Result<WatchBatch, WatchError> {
        loop {
            if let Step::Batch(batch) = self.step().await? {
                return Ok(batch);
            }
        }
    }

    /// Starts right after the read that returned `header`.
    pub(crate) fn after(mut self, header: &ResponseHeader) -> Self {
        self.request.start_revision = header.revision + 1;
        (self.mesh_id, self.reached) = (Some(header.cluster_id), header.revision);
        self
    }

    /// With `progress_notify`, also requests progress. The servers' own notifications are ten
    /// minutes apart, which is too rare to stay ahead of compactions.
    pub(crate) fn poll_progress(mut self) -> Self {
        self.polls_progress = self.request.progress_notify;
        self
    }

    /// Like [`Watcher::next`], but also returns when a stream opens or closes.
    pub(crate) async fn step(&mut self) -> Result<Step, WatchError> {
        loop {
            let Some(stream) = &mut self.stream else {
                self.connect().await?;
                return Ok(Step::Opened {
                    has_leader: self.needs_leader,
                });
            };
            let message = stream.message().await;
            // The same response would fail again. Fragments are not the default, because etcd needs
            // quadratic time to split many small events.
            self.request.fragment |= message.as_ref().is_err_and(is_too_large);
            // A lost stream is not an error: resume from the known position on another endpoint.
            // The same goes for an expired token, which the next stream replaces.
            let authenticator = self.client.authenticator();
            let is_expired = |it: &WatchResponse| {
                it.canceled && authenticator.should_refresh_for(&it.cancel_reason)
            };
            let Some(response) = message.ok().flatten().filter(|it| !is_expired(it)) else {
                let was_silent = !stream.has_responded;
                self.stream = None;
                if was_silent {
                    // Do not spin on an endpoint that accepts every watch and then drops it.
                    sleep(BACKOFF.limit(0)).await;
                }
                return Ok(Step::Closed);
            };
            stream.has_responded = true;
            if let Some(batch) = self.on_response(response)? {
                return Ok(Step::Batch(batch));
            }
        }
    }

    /// Tries the endpoints in rounds until one accepts the watch or the deadline passes.
    async fn connect(&mut self) -> Result<(), WatchError> {
        let deadline = Instant::now() + self.client.options().deadline;
        let mut backoff = BACKOFF;
        self.needs_leader = true;
        loop {
            let order: Vec<usize> = self.client.endpoints().order().collect();
            let mut tried = Vec::with_capacity(order.len());
            for _ in 0..order.len() {
                let index = order[self.next_offset % order.len()];
                self.next_offset = self.next_offset.wrapping_add(1);
                match self.open(index).await {
                    Ok(response) => {
                        self.client.endpoints().prefer(index);
                        // This endpoint is now the preferred one. If it fails, start with the next.
                        self.next_offset = 1;
                        self.on_created(&response)?;
                        match self.check_history(revision_of(&response)).await {
                            Err(WatchError::Unavailable(error)) => {
                                tried.push(
                                    self.client.endpoints().get(index).tried(error.to_string()),
                                );
                                break;
                            }
                            result => return result,
                        }
                    }
                    Err(OpenError::TryNextEndpoint(error)) => tried.push(error),
                    Err(OpenError::Final(reason)) => return Err(WatchError::Canceled { reason }),
                }
            }
            let is_leaderless = tried
                .iter()
                .any(|it| errors::is(&it.reason, errors::no_leader));
            if is_leaderless && self.needs_leader && self.accepts_leaderless {
                self.needs_leader = false;
                continue;
            }
            let pause = backoff.next_delay();
            if Instant::now() + pause >= deadline {
                return Err(WatchError::Unavailable(ClientError::Unavailable { tried }));
            }
            sleep(pause).await;
        }
    }

    /// Sends the create request to one endpoint and waits for the response. If the token is
    /// rejected, refreshes it and retries once.
    async fn open(&mut self, index: usize) -> Result<WatchResponse, OpenError> {
        let authenticator = self.client.authenticator().clone();
        let should_refresh = |result: &Result<WatchResponse, OpenError>| match result {
            Ok(first) => first.canceled && authenticator.should_refresh_for(&first.cancel_reason),
            Err(OpenError::Final(reason)) => authenticator.should_refresh_for(reason),
            Err(OpenError::TryNextEndpoint(_)) => false,
        };
        let result = self.open_with(index, false).await;
        if should_refresh(&result) {
            return self.open_with(index, true).await;
        }
        result
    }

    async fn open_with(&mut self, index: usize, refresh: bool) -> Result<WatchResponse, OpenError> {
        let endpoint = self.client.endpoints().get(index).clone();
        let mut wait = self.client.options().connect_timeout;
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(self.request.clone())),
        };
        let authenticator = self.client.authenticator();
        if authenticator.must_log_in(refresh) {
            // A login may queue behind others, so only connecting gets the shorter timeout.
            if let Health::Unreachable(reason) = probe(&endpoint, Instant::now() + wait).await {
                return Err(OpenError::TryNextEndpoint(endpoint.tried(reason)));
            }
            wait = wait.max(self.client.options().deadline);
        }
        let opening = async {
            let (requests, outbound) = mpsc::channel(REQUESTS_MAX);
            requests
                .send(create)
                .await
                .map_err(|_| Status::unavailable("the stream closed"))?;
            let messages = ReceiverStream::new(outbound);
            let deadline = Instant::now() + wait;
            let mut request = authenticator
                .request(&endpoint, deadline, refresh, messages)
                .await?;
            if self.needs_leader {
                let value = MetadataValue::from_static("true");
                request.metadata_mut().insert("hasleader", value);
            }
            let mut responses = WatchClient::new(endpoint.channel())
                .max_decoding_message_size(RESPONSE_BYTES_MAX)
                .watch(request)
                .await?
                .into_inner();
            let first = responses.message().await?;
            let first = first.ok_or_else(|| {
                Status::unavailable("the stream closed before the watch was created")
            })?;
            let live = OpenStream::new(responses, requests, self.needs_leader, self.polls_progress);
            Ok::<_, Status>((first, live))
        };
        match timeout(wait, opening).await {
            Ok(Ok((first, live))) => {
                self.stream = Some(live);
                Ok(first)
            }
            Ok(Err(status)) if is_retryable_read(&status) => {
                endpoint.redial_if_leaderless(status.message());
                Err(OpenError::TryNextEndpoint(endpoint.failed(&status)))
            }
            Ok(Err(status)) => Err(OpenError::Final(reason(&status))),
            Err(_elapsed) => Err(OpenError::TryNextEndpoint(
                endpoint.tried(timeout_reason(wait)),
            )),
        }
    }

    /// Handles the response to the create request, which fixes the position of a watch from "now".
    fn on_created(&mut self, created: &WatchResponse) -> Result<(), WatchError> {
        self.end_if_canceled(created)?;
        let mesh_id = created
            .header
            .as_ref()
            .map_or(0, |header| header.cluster_id);
        if *self.mesh_id.get_or_insert(mesh_id) != mesh_id {
            self.stream = None;
            let compact_revision = revision_of(created);
            return Err(WatchError::Compacted { compact_revision });
        }
        if self.request.start_revision == 0 {
            self.request.start_revision = revision_of(created) + 1;
        }
        // A start revision may be in the future, so it is no evidence by itself.
        let before = self.request.start_revision.saturating_sub(1);
        self.reached = self.reached.max(before.min(revision_of(created)));
        Ok(())
    }

    /// Fails if the store has lost revisions that this watch has passed. A node at an older
    /// `revision` may only be lagging, so a linearizable read decides. That needs a leader.
    async fn check_history(&mut self, revision: i64) -> Result<(), WatchError> {
        if revision >= self.reached || !self.needs_leader {
            return Ok(());
        }
        // If this future is dropped, the unchecked stream must go with it.
        let stream = self.stream.take();
        let request = RangeRequest {
            key: range_start(&self.request.key),
            count_only: true,
            ..Default::default()
        };
        let read = Box::pin(self.client.range(request)).await;
        let header = read.map_err(WatchError::Unavailable)?.header;
        if let Some(header) = header.filter(|it| it.revision < self.reached) {
            return Err(WatchError::Compacted {
                compact_revision: header.revision,
            });
        }
        self.stream = stream;
        Ok(())
    }

    /// Handles a response of a running watch. Returns a batch when one is complete.
    fn on_response(&mut self, response: WatchResponse) -> Result<Option<WatchBatch>, WatchError> {
        self.end_if_canceled(&response)?;
        let Some(stream) = &mut self.stream else {
            return Ok(None);
        };
        let header_revision = revision_of(&response);
        let next = self.request.start_revision;
        stream.fragments.extend(
            response
                .events
                .into_iter()
                .filter(|event| mod_revision(event) >= next),
        );
        if response.fragment {
            return Ok(None);
        }
        let events = std::mem::take(&mut stream.fragments);
        // The header of a response with events may be ahead of events still to come. The header of
        // a response without events guarantees that everything up to its revision was sent.
        let revision = match events.last() {
            Some(last) => mod_revision(last),
            None => header_revision,
        };
        if revision < next {
            return Ok(None);
        }
        self.request.start_revision = revision + 1;
        self.reached = revision;
        Ok(Some(WatchBatch { revision, events }))
    }

    fn end_if_canceled(&mut self, response: &WatchResponse) -> Result<(), WatchError> {
        if !response.canceled {
            return Ok(());
        }
        self.stream = None;
        Err(match response.compact_revision {
            0 => WatchError::Canceled {
                reason: response.cancel_reason.clone(),
            },
            compact_revision => WatchError::Compacted { compact_revision },
        })
    }
}

/// Whether a message exceeded this client's size limit, or that of the server or a proxy.
fn is_too_large(status: &Status) -> bool {
    matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted)
}

fn revision_of(response: &WatchResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

fn mod_revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

#[cfg(test)]
mod tests;
