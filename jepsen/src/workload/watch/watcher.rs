//! One watcher: successive watch streams on one node.
//!
//! Responses are recorded exactly as received, except that fragments are joined.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use store_api::etcdserverpb::watch_client::WatchClient;
use store_api::etcdserverpb::watch_create_request::FilterType;
use store_api::etcdserverpb::watch_request::RequestUnion;
use store_api::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use store_api::mvccpb;
use store_client::prefix_end;
use tokio::sync;
use tokio::sync::mpsc::{self, Sender};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

use super::super::{TestContext, Workload};
use crate::checker::watch::{Batch, Event, Filter, Session, Watcher};
use crate::client::ROOT;

/// The delay between attempts to reach a node.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a node may take to create a watch or to respond to a keep-alive ping.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The time between progress requests, and at most between checks for the end of the run.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum response size.
const RESPONSE_MAX: usize = 64 << 20;

/// How a watcher behaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WatcherKind {
    /// Watches all events, and resumes where a stream ended
    Steady,
    /// Like `Steady`, with previous values and fragmentation
    Previous,
    /// Opens a new stream every few seconds, from a past revision or from now
    Restless,
    /// Only puts, or only deletes
    Filtered,
}

impl WatcherKind {
    pub(super) const ALL: [Self; 4] =
        [Self::Steady, Self::Previous, Self::Restless, Self::Filtered];
}

/// The revision to reach and the deadline for it; `None` while the writers are still running.
pub(super) type FinalRevision = sync::watch::Receiver<Option<(i64, Duration)>>;

/// Watches until the final revision or its deadline. Also returns the revision reached.
pub(super) async fn run_watcher(
    context: TestContext,
    node: usize,
    kind: WatcherKind,
    last: FinalRevision,
) -> (Watcher, i64) {
    let mut rng = context.rng(
        Workload::Watch,
        100 + node * WatcherKind::ALL.len() + kind as usize,
    );
    // Filters alternate between nodes: puts on the first, deletes on the next.
    let (filtered, puts) = (kind == WatcherKind::Filtered, node.is_multiple_of(2));
    let filter = Filter {
        put: !filtered || puts,
        delete: !filtered || !puts,
    };
    let mut watcher = Watcher {
        name: format!("{kind:?} on n{}", node + 1).to_lowercase(),
        filter,
        sessions: Vec::new(),
    };
    let mut watching = WatcherState {
        context,
        last,
        reached: 0,
        node,
    };
    while !watching.is_over() {
        let (start_revision, lasts) = match kind {
            WatcherKind::Restless => restless(&mut rng, watching.reached),
            _ => (watching.reached + 1, None),
        };
        let request = WatchCreateRequest {
            key: ROOT.into(),
            range_end: prefix_end(ROOT.as_bytes()),
            start_revision,
            progress_notify: kind == WatcherKind::Steady,
            filters: filters(&filter),
            prev_kv: kind != WatcherKind::Steady,
            fragment: kind == WatcherKind::Previous,
            ..WatchCreateRequest::default()
        };
        match watching.session(request, lasts).await {
            Some(session) => watcher.sessions.push(session),
            None => sleep(RETRY_DELAY).await,
        }
    }
    (watcher, watching.reached)
}

/// A random start revision and stream lifetime.
fn restless(rng: &mut SmallRng, reached: i64) -> (i64, Option<Duration>) {
    let lasts = Duration::from_millis(rng.random_range(500..5_000));
    let from = match rng.random_range(0..4) {
        // From now on.
        0 => 0,
        1 => reached + 1,
        _ => (reached - rng.random_range(0..500)).max(1),
    };
    (from, Some(lasts))
}

fn filters(wanted: &Filter) -> Vec<i32> {
    let unwanted = [
        (!wanted.put).then_some(FilterType::Noput),
        (!wanted.delete).then_some(FilterType::Nodelete),
    ];
    unwanted.into_iter().flatten().map(i32::from).collect()
}

struct WatcherState {
    context: TestContext,
    last: FinalRevision,
    /// All revisions up to this one were delivered, in any session.
    reached: i64,
    node: usize,
}

impl WatcherState {
    fn is_over(&self) -> bool {
        let last = *self.last.borrow();
        last.is_some_and(|(last, until)| self.reached >= last || self.context.clock.now() > until)
    }

    /// Runs one stream until it ends or its time is up. Returns `None` if it could not be opened.
    async fn session(
        &mut self,
        request: WatchCreateRequest,
        lasts: Option<Duration>,
    ) -> Option<Session> {
        let with_previous = request.prev_kv;
        let opened = timeout(TIMEOUT, self.open(request.clone())).await;
        let (requests, mut responses, created) = opened.ok()?.ok()?;
        let mut session = Session {
            start_revision: match request.start_revision {
                0 => created.header.unwrap_or_default().revision + 1,
                start => start,
            },
            batches: Vec::new(),
            compacted: None,
        };
        if created.canceled {
            return self.canceled(session, created.compact_revision);
        }
        let end = lasts.map(|lasts| Instant::now() + lasts);
        let mut fragments = Vec::new();
        while !self.is_over() && end.is_none_or(|end| Instant::now() < end) {
            let next_check = Instant::now() + PROGRESS_INTERVAL;
            let response = tokio::select! {
                response = responses.message() => response,
                () = sleep_until(end.unwrap_or(next_check).min(next_check)) => {
                    let union = RequestUnion::ProgressRequest(WatchProgressRequest {});
                    // If the queue is full, the next request will do.
                    let _ = requests.try_send(wrapped(union));
                    continue;
                }
            };
            let Ok(Some(mut response)) = response else {
                break;
            };
            if response.canceled {
                return self.canceled(session, response.compact_revision);
            }
            fragments.append(&mut response.events);
            if response.fragment {
                continue;
            }
            // A response without events is a progress notification.
            let header_revision = response.header.unwrap_or_default().revision;
            let compacted = self.context.compacted.load(Ordering::Relaxed);
            let events = std::mem::take(&mut fragments).into_iter();
            let events = events.map(|event| convert_event(event, with_previous, compacted));
            let events: Vec<Event> = events.collect();
            let revision = events
                .last()
                .map_or(header_revision, |event| event.revision);
            self.reached = self.reached.max(revision);
            session.batches.push(Batch { revision, events });
        }
        Some(session)
    }

    async fn open(
        &self,
        request: WatchCreateRequest,
    ) -> Result<
        (
            Sender<WatchRequest>,
            Streaming<WatchResponse>,
            WatchResponse,
        ),
        Status,
    > {
        let (requests, outgoing) = mpsc::channel(4);
        let create = wrapped(RequestUnion::CreateRequest(request));
        requests
            .try_send(create)
            .expect("a new channel has capacity");
        let channel = self.channel().await?;
        let mut client = WatchClient::new(channel).max_decoding_message_size(RESPONSE_MAX);
        let responses = client.watch(ReceiverStream::new(outgoing)).await?;
        let mut responses = responses.into_inner();
        let created = responses.message().await?;
        let created = created.ok_or_else(|| Status::unavailable("the stream ended at once"))?;
        Ok((requests, responses, created))
    }

    async fn channel(&self) -> Result<Channel, Status> {
        let address = format!("http://{}:2379", self.context.nodes[self.node].ip);
        let endpoint = Endpoint::from_shared(address).expect("an address is a valid URL");
        let endpoint = endpoint
            .http2_keep_alive_interval(TIMEOUT)
            .keep_alive_timeout(TIMEOUT)
            .keep_alive_while_idle(true);
        let connected = self.context.access.connect(endpoint).await;
        connected.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Handles a cancellation by the store. After a compaction, the next session starts at the
    /// compaction revision.
    fn canceled(&mut self, mut session: Session, compact_revision: i64) -> Option<Session> {
        if compact_revision > 0 {
            session.compacted = Some(compact_revision);
            self.reached = self.reached.max(compact_revision - 1);
        }
        Some(session)
    }
}

fn wrapped(union: RequestUnion) -> WatchRequest {
    WatchRequest {
        request_union: Some(union),
    }
}

/// Converts an event that was received when history may have been compacted up to `compacted`.
fn convert_event(event: mvccpb::Event, with_previous: bool, compacted: i64) -> Event {
    let is_put = event.r#type() == mvccpb::event::EventType::Put;
    let row = event.kv.unwrap_or_default();
    let previous = event.prev_kv.map(|row| row.value.to_vec());
    // Compacting up to an event removes its previous value.
    let taken = previous.is_none() && row.mod_revision <= compacted;
    Event {
        revision: row.mod_revision,
        key: row.key.to_vec(),
        value: is_put.then(|| row.value.to_vec()),
        create_revision: row.create_revision,
        version: row.version,
        previous: (with_previous && !taken).then_some(previous),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_previous_value_may_be_missing_only_after_compaction() {
        let event = |previous: Option<mvccpb::KeyValue>| mvccpb::Event {
            kv: Some(mvccpb::KeyValue {
                mod_revision: 7,
                ..mvccpb::KeyValue::default()
            }),
            prev_kv: previous,
            ..mvccpb::Event::default()
        };
        let previous = |before, compacted| convert_event(event(before), true, compacted).previous;
        assert_eq!(previous(None, 6), Some(None));
        assert_eq!(previous(None, 7), None);
        assert_eq!(
            previous(Some(mvccpb::KeyValue::default()), 7),
            Some(Some(Vec::new()))
        );
    }
}
