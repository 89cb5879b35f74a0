//! Sessions on a hub that follows a state machine's images, without sockets.

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use futures_util::stream::{self, StreamExt};
use lifecycle::ShutdownTrigger;
use prost::Message;
use store_api::etcdserverpb::watch_create_request::FilterType;
use store_api::etcdserverpb::watch_request::RequestUnion;
use store_api::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use store_api::mvccpb::Event;
use store_mvcc::{Caller, Command, DeleteOp, Image, KeyRange, Machine, Op, Proposal, PutOp, TxnOp};
use store_raft::{RaftStatus, Role, Uncompacted};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

mod fan_out;
mod permissions;
mod progress;

use super::context::WatchContext;
use super::frame::Frame;
use super::hub::WatchHub;
use super::mailbox::MAILBOX_BATCHES_MAX;
use super::session::Session;
use super::watcher::{Step, Watcher};
use crate::fixture::leading_status;
use crate::limits::Limits;
use crate::request::header::HeaderBuilder;

/// A store without consensus.
struct Fixture {
    machine: Machine,
    images: watch::Sender<Image>,
    uncompacted: Uncompacted,
    status: watch::Sender<RaftStatus>,
    context: Arc<WatchContext>,
    trigger: ShutdownTrigger,
}

/// A client of one stream.
struct Client {
    requests: mpsc::Sender<Result<WatchRequest, Status>>,
    session: Session,
}

impl Fixture {
    fn new() -> Self {
        Self::with_limits(Limits::default())
    }

    fn with_limits(limits: Limits) -> Self {
        let machine = Machine::new();
        let images = watch::Sender::new(machine.image());
        let (trigger, shutdown) = ShutdownTrigger::new();
        let status = watch::Sender::new(leading_status());
        let uncompacted = Uncompacted::default();
        let hub = WatchHub::new(
            images.subscribe(),
            uncompacted.clone(),
            status.subscribe(),
            shutdown,
        );
        tokio::spawn(hub.clone().run(Duration::from_millis(100)));
        let headers = HeaderBuilder::new(status.subscribe());
        let context = Arc::new(WatchContext {
            hub,
            reader: None,
            headers,
            limits,
        });
        Self {
            machine,
            images,
            uncompacted,
            status,
            context,
            trigger,
        }
    }

    fn apply(&mut self, command: Command) -> i64 {
        let outcome = self.machine.apply(&Proposal::internal(command));
        outcome.result.expect("applies");
        self.images.send_replace(self.machine.image());
        outcome.revision
    }

    fn put(&mut self, key: &str, value: &str) -> i64 {
        self.apply(Command::Put(PutOp::new(key.to_owned(), value.to_owned())))
    }

    fn delete(&mut self, key: &str) -> i64 {
        self.apply(Command::Delete(DeleteOp::new(KeyRange::key(
            key.to_owned(),
        ))))
    }

    /// Waits until the hub has delivered everything.
    async fn published(&self) {
        let revision = self.machine.image().revision();
        let mut published = self.context.hub.published();
        let reached = published.wait_for(|published| *published >= revision);
        let _ = with_timeout(reached).await.expect("the hub is running");
    }

    fn client(&self) -> Client {
        self.client_requiring_leader(false)
    }

    fn client_requiring_leader(&self, requires_leader: bool) -> Client {
        let (requests, inbound) = mpsc::channel(64);
        let requested = ReceiverStream::new(inbound).boxed();
        let caller = Caller::Anonymous;
        let session = Session::open(self.context.clone(), requested, caller, requires_leader);
        Client { requests, session }
    }

    fn client_as(&self, caller: Caller) -> Client {
        let (requests, inbound) = mpsc::channel(64);
        let requested = ReceiverStream::new(inbound).boxed();
        let session = Session::open(self.context.clone(), requested, caller, false);
        Client { requests, session }
    }
}

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(10), future)
        .await
        .expect("within 10 s")
}

impl Client {
    fn send(&self, request: RequestUnion) {
        let request = WatchRequest {
            request_union: Some(request),
        };
        self.requests
            .try_send(Ok(request))
            .expect("the queue has capacity");
    }

    async fn frame(&mut self) -> Frame {
        with_timeout(self.session.next_frame())
            .await
            .expect("a frame")
    }

    /// The next response, as a client decodes it.
    async fn next(&mut self) -> WatchResponse {
        let frame = self.frame().await;
        let mut bytes = BytesMut::new();
        frame.head.encode(&mut bytes).expect("encodes");
        bytes.put(frame.events);
        WatchResponse::decode(bytes).expect("a watch response")
    }

    /// Whether the session has nothing to send after a short wait.
    async fn is_quiet(&mut self) -> bool {
        let short = Duration::from_millis(20);
        tokio::time::timeout(short, self.session.next_frame())
            .await
            .is_err()
    }

    async fn create(&mut self, request: WatchCreateRequest) -> WatchResponse {
        self.send(RequestUnion::CreateRequest(request));
        self.next().await
    }

    /// Reads exactly `count` events.
    async fn events(&mut self, count: usize) -> Vec<Event> {
        let mut events = Vec::new();
        while events.len() < count {
            events.extend(self.next().await.events);
        }
        assert_eq!(events.len(), count);
        events
    }
}

fn key(key: &str) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.to_owned().into(),
        ..Default::default()
    }
}

fn everything(start_revision: i64) -> WatchCreateRequest {
    let all = bytes::Bytes::from_static(b"\0");
    WatchCreateRequest {
        key: all.clone(),
        range_end: all,
        start_revision,
        ..Default::default()
    }
}

fn revisions(events: &[Event]) -> Vec<i64> {
    events
        .iter()
        .map(|event| event.kv.as_ref().expect("kv").mod_revision)
        .collect()
}

#[tokio::test]
async fn a_watch_from_now_sees_later_changes_of_its_key_only() {
    let mut fixture = Fixture::new();
    let before = fixture.put("a", "0");
    let mut client = fixture.client();
    let created = client.create(key("a")).await;
    let header = created.header.expect("a header");
    assert!(created.created && !created.canceled && created.watch_id == 0);
    assert_eq!(
        (header.cluster_id, header.member_id, header.raft_term),
        (9, 1, 3)
    );
    assert_eq!(header.revision, before);

    fixture.put("b", "1");
    let put = fixture.put("a", "2");
    let response = client.next().await;
    assert_eq!(revisions(&response.events), [put]);
    assert_eq!(response.header.expect("a header").revision, put);
    let kv = response.events[0].kv.clone().expect("kv");
    assert_eq!(
        (&kv.value[..], kv.version, kv.create_revision),
        (&b"2"[..], 2, before)
    );

    let deleted = fixture.delete("a");
    let event = client.events(1).await.remove(0);
    assert_eq!(event.r#type, 1);
    let kv = event.kv.expect("kv");
    assert_eq!(
        (kv.mod_revision, kv.create_revision, kv.version),
        (deleted, 0, 0)
    );
    assert!(kv.value.is_empty() && event.prev_kv.is_none());
    assert!(client.is_quiet().await);
}

#[tokio::test]
async fn a_watch_from_the_past_continues_with_live_events() {
    let mut fixture = Fixture::new();
    for value in 0..10 {
        fixture.put(&format!("k{value}"), "v");
    }
    let mut client = fixture.client();
    client.create(everything(4)).await;
    assert_eq!(
        revisions(&client.events(8).await),
        [4, 5, 6, 7, 8, 9, 10, 11]
    );
    fixture.put("k", "v");
    fixture.put("k", "v");
    assert_eq!(revisions(&client.events(2).await), [12, 13]);
}

#[tokio::test]
async fn a_watch_that_missed_nothing_skips_the_history() {
    let mut fixture = Fixture::new();
    let seen = fixture.put("a", "1");
    // More changes than one catch-up step reads.
    for _ in 0..5_000 {
        fixture.put("b", "2");
    }
    fixture.published().await;
    let hub = &fixture.context.hub;
    let resume = async |request| {
        let request = WatchCreateRequest {
            start_revision: seen + 1,
            ..request
        };
        let newest = hub.image().revision();
        let watcher = Watcher::new(request, hub.next_serial(), newest, hub.count_watcher());
        let step = watcher.unwrap().catch_up(hub, &Arc::default()).await;
        step.expect("nothing is compacted")
    };
    assert!(matches!(resume(key("a")).await, Step::Live(None)));
    assert!(matches!(resume(key("b")).await, Step::More(Some(_))));
}

#[tokio::test]
async fn applies_filters_and_prev_kv() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    let filtered = |filter: FilterType| WatchCreateRequest {
        filters: vec![filter.into()],
        prev_kv: true,
        ..everything(2)
    };
    let (mut no_put, mut no_delete) = (fixture.client(), fixture.client());
    no_put.create(filtered(FilterType::Noput)).await;
    no_delete.create(filtered(FilterType::Nodelete)).await;
    fixture.put("a", "2");
    fixture.delete("a");

    let deleted = no_put.events(1).await.remove(0);
    assert_eq!(
        &deleted.prev_kv.expect("the deleted key-value").value[..],
        b"2"
    );
    let puts = no_delete.events(2).await;
    assert!(puts[0].prev_kv.is_none(), "a new key has no prev_kv");
    assert_eq!(
        &puts[1]
            .prev_kv
            .as_ref()
            .expect("the previous key-value")
            .value[..],
        b"1"
    );
}

#[tokio::test]
async fn a_transaction_arrives_in_one_response_in_operation_order() {
    let mut fixture = Fixture::new();
    let mut client = fixture.client();
    client.create(everything(0)).await;
    let put = |key: &'static str| Op::Put(PutOp::new(key, "v"));
    let txn = TxnOp {
        success: vec![put("z"), put("a"), put("m")],
        ..TxnOp::default()
    };
    let revision = fixture.apply(Command::Txn(txn));
    let response = client.next().await;
    assert_eq!(revisions(&response.events), [revision; 3]);
    let keys: Vec<_> = response
        .events
        .iter()
        .map(|event| event.kv.clone().expect("kv").key)
        .collect();
    assert_eq!(keys, ["z", "a", "m"]);
}

#[tokio::test]
async fn delivers_revisions_that_are_compacted_before_they_are_published() {
    let mut fixture = Fixture::new();
    let mut client = fixture.client();
    assert!(client.create(everything(0)).await.created);
    // Everything is applied before an image is published.
    for key in ["a", "b"] {
        let put = Command::Put(PutOp::new(key, "v"));
        fixture.machine.apply(&Proposal::internal(put));
    }
    let revision = fixture.machine.image().revision();
    fixture.uncompacted.keep(fixture.machine.image(), revision);
    fixture.apply(Command::Compact { revision });
    let events = client.events(2).await;
    assert_eq!(revisions(&events), [revision - 1, revision]);
    assert!(
        fixture.uncompacted.take(i64::MAX).is_empty(),
        "the image was released"
    );
}

#[tokio::test]
async fn a_compacted_start_cancels_the_watch_with_the_compact_revision() {
    let mut fixture = Fixture::new();
    for _ in 0..5 {
        fixture.put("a", "v");
    }
    fixture.apply(Command::Compact { revision: 5 });
    let mut client = fixture.client();
    assert!(client.create(everything(3)).await.created);
    let response = client.next().await;
    assert!(response.canceled && !response.created && response.events.is_empty());
    assert_eq!((response.watch_id, response.compact_revision), (0, 5));

    assert_eq!(
        client.create(everything(5)).await.watch_id,
        1,
        "ids are not reused"
    );
    assert_eq!(revisions(&client.events(2).await), [5, 6]);
}

#[tokio::test]
async fn a_watch_from_a_future_revision_waits_for_it() {
    let mut fixture = Fixture::new();
    let mut client = fixture.client();
    client.create(everything(5)).await;
    for _ in 2..=6 {
        fixture.put("a", "v");
        fixture.published().await;
    }
    assert_eq!(revisions(&client.events(2).await), [5, 6]);
}

#[tokio::test]
async fn an_invalid_watch_is_created_and_canceled_in_one_response() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let named = WatchCreateRequest {
        watch_id: 7,
        ..key("a")
    };
    assert_eq!(client.create(named.clone()).await.watch_id, 7);
    let empty = WatchCreateRequest {
        range_end: "a".into(),
        ..key("b")
    };
    let negative = WatchCreateRequest {
        start_revision: -1,
        ..key("a")
    };
    for (request, reason) in [
        (
            named,
            "mvcc: duplicate watch ID provided on the WatchStream",
        ),
        (empty, "mvcc: watcher range is empty"),
        (
            negative,
            "etcdserver: mvcc: required revision has been compacted",
        ),
    ] {
        let response = client.create(request).await;
        assert!(response.created && response.canceled && response.watch_id == -1);
        assert_eq!(response.cancel_reason, reason);
    }
    assert_eq!(client.create(key("a")).await.watch_id, 0);
}

#[tokio::test]
async fn cancelling_a_watch_leaves_the_others_on_its_stream() {
    let mut fixture = Fixture::new();
    let mut client = fixture.client();
    client.create(key("a")).await;
    client.create(key("a")).await;
    client.send(RequestUnion::CancelRequest(WatchCancelRequest {
        watch_id: 0,
    }));
    client.send(RequestUnion::CancelRequest(WatchCancelRequest {
        watch_id: 99,
    }));
    let response = client.next().await;
    assert!(response.canceled && response.watch_id == 0 && response.compact_revision == 0);
    fixture.put("a", "v");
    let response = client.next().await;
    assert_eq!((response.watch_id, response.events.len()), (1, 1));
    assert!(client.is_quiet().await);
}

#[tokio::test]
async fn watchers_with_equal_filters_share_the_encoded_bytes() {
    let mut fixture = Fixture::new();
    let (mut one, mut two, mut other) = (fixture.client(), fixture.client(), fixture.client());
    one.create(everything(0)).await;
    two.create(everything(0)).await;
    other
        .create(WatchCreateRequest {
            prev_kv: true,
            ..everything(0)
        })
        .await;
    for client in [&mut one, &mut two, &mut other] {
        assert!(client.is_quiet().await, "registered");
    }
    fixture.put("a", "v");
    let (one, two, other) = (one.frame().await, two.frame().await, other.frame().await);
    assert_eq!(one.events.as_ptr(), two.events.as_ptr());
    assert_ne!(one.events.as_ptr(), other.events.as_ptr());
}

#[tokio::test]
async fn a_slow_watcher_loses_nothing_and_delays_no_other() {
    let mut fixture = Fixture::new();
    let (mut slow, mut quick) = (fixture.client(), fixture.client());
    slow.create(key("a")).await;
    quick.create(key("a")).await;
    assert!(
        slow.is_quiet().await && quick.is_quiet().await,
        "registered"
    );
    let count = MAILBOX_BATCHES_MAX * 3;
    let mut expected = Vec::new();
    for value in 0..count {
        expected.push(fixture.put("a", &value.to_string()));
        fixture.put("b", "noise");
        fixture.published().await;
        assert_eq!(revisions(&quick.next().await.events), expected[value..]);
    }
    assert_eq!(revisions(&slow.events(count).await), expected);
    let after = fixture.put("a", "after");
    assert_eq!(revisions(&slow.events(1).await), [after]);
}

#[tokio::test]
async fn a_slow_watcher_is_canceled_when_its_history_is_compacted() {
    let mut fixture = Fixture::new();
    let mut slow = fixture.client();
    slow.create(key("a")).await;
    assert!(slow.is_quiet().await, "registered");
    for _ in 0..=MAILBOX_BATCHES_MAX {
        fixture.put("a", "v");
        fixture.published().await;
    }
    let revision = fixture.put("a", "last");
    fixture.apply(Command::Compact { revision });
    let events = slow.events(MAILBOX_BATCHES_MAX).await;
    assert_eq!(
        revisions(&events).last(),
        Some(&(MAILBOX_BATCHES_MAX as i64 + 1))
    );
    let response = slow.next().await;
    assert!(response.canceled);
    assert_eq!(response.compact_revision, revision);
}

#[tokio::test]
async fn a_progress_response_follows_all_events_up_to_its_revision() {
    let mut fixture = Fixture::new();
    let mut client = fixture.client();
    client.create(everything(2)).await;
    let mut last = 0;
    for _ in 0..50 {
        last = fixture.put("a", "v");
    }
    client.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    let mut seen = 1;
    loop {
        let response = client.next().await;
        let revision = response.header.expect("a header").revision;
        if response.events.is_empty() {
            assert_eq!(response.watch_id, -1);
            assert!(
                revision >= last && seen == revision,
                "{revision} {seen} {last}"
            );
            break;
        }
        seen = *revisions(&response.events).last().expect("events");
    }
}

#[tokio::test]
async fn an_idle_watcher_gets_periodic_progress_notifications() {
    let interval = Duration::from_millis(20);
    let limits = Limits {
        watch_progress_interval: interval,
        ..Limits::default()
    };
    let mut fixture = Fixture::with_limits(limits);
    let mut client = fixture.client();
    client.create(key("elsewhere")).await;
    client
        .create(WatchCreateRequest {
            progress_notify: true,
            ..key("a")
        })
        .await;
    let revision = fixture.put("b", "v");
    loop {
        let notice = client.next().await;
        assert!(notice.watch_id == 1 && notice.events.is_empty() && !notice.created);
        if notice.header.expect("a header").revision == revision {
            break;
        }
    }
}

#[tokio::test]
async fn a_large_revision_is_fragmented_on_request() {
    let mut fixture = Fixture::new();
    let value = "x".repeat(400 * 1024);
    let put = |key: usize| Op::Put(PutOp::new(key.to_string(), value.clone()));
    let txn = TxnOp {
        success: (0..8).map(put).collect(),
        ..TxnOp::default()
    };
    fixture.apply(Command::Txn(txn));
    let mut client = fixture.client();
    client
        .create(WatchCreateRequest {
            fragment: true,
            ..everything(2)
        })
        .await;
    client.create(everything(2)).await;
    let mut fragments = Vec::new();
    let mut whole = 0;
    while fragments.iter().sum::<usize>() + whole < 16 {
        let response = client.next().await;
        if response.watch_id == 1 {
            assert!(!response.fragment);
            whole += response.events.len();
            continue;
        }
        fragments.push(response.events.len());
        assert_eq!(response.fragment, fragments.iter().sum::<usize>() < 8);
    }
    assert_eq!(whole, 8);
    assert!(fragments.len() > 2, "{fragments:?}");
}

#[tokio::test]
async fn a_dropped_client_is_unregistered() {
    let mut fixture = Fixture::new();
    let below = WatchCreateRequest {
        range_end: "b".into(),
        ..key("a")
    };
    for request in [key("a"), below, everything(0)] {
        let mut client = fixture.client();
        client.create(request).await;
        assert!(client.is_quiet().await, "registered");
        assert_eq!(fixture.context.hub.size().0, 1);
        drop(client);
        assert_eq!(fixture.context.hub.size(), (0, 0));
    }
    // The same holds for a client that is dropped right after its create request.
    let mut client = fixture.client();
    client.create(key("never registered")).await;
    drop(client);
    assert_eq!(fixture.context.hub.size(), (0, 0));
    fixture.put("a", "v");
    fixture.published().await;
}

#[tokio::test]
async fn a_half_closed_stream_continues_and_a_failed_one_ends() {
    let mut fixture = Fixture::new();
    let mut client = fixture.client();
    client.create(key("a")).await;
    client.requests = mpsc::channel(1).0;
    assert!(client.is_quiet().await);
    fixture.put("a", "v");
    client.events(1).await;

    let mut broken = fixture.client();
    broken
        .requests
        .try_send(Err(Status::internal("garbage")))
        .expect("room");
    assert!(with_timeout(broken.session.next_frame()).await.is_err());
}

#[tokio::test]
async fn shutdown_closes_all_streams() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.create(key("a")).await;
    fixture.trigger.request();
    let status = with_timeout(client.session.next_frame())
        .await
        .expect_err("ended");
    assert_eq!(status.code(), tonic::Code::Unavailable);
}

#[tokio::test]
async fn a_stopped_store_closes_existing_and_new_streams() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.create(key("a")).await;
    fixture
        .status
        .send_modify(|status| status.role = Role::Stopped);
    let status = with_timeout(client.session.next_frame()).await;
    let status = status.expect_err("a store that stopped has no more events");
    assert_eq!(status.message(), "etcdserver: server stopped");
    let mut late = fixture.client();
    late.create(key("a")).await;
    assert!(with_timeout(late.session.next_frame()).await.is_err());
}

#[tokio::test]
async fn a_hub_reset_closes_streams_and_restarts_from_the_new_image() {
    let mut fixture = Fixture::new();
    let mut old = fixture.client();
    assert!(old.create(key("a")).await.created);
    let healthy = fixture.machine.image();
    // A corrupt state with revisions that were never committed.
    fixture.put("a", "wrong");
    fixture.put("a", "worse");
    fixture.published().await;
    fixture.context.hub.suspend();
    let mut late = fixture.client();
    assert!(with_timeout(late.session.next_frame()).await.is_err());
    fixture.machine = Machine::from_image(healthy);
    fixture.images.send_replace(fixture.machine.image());
    fixture.context.hub.reset().await;
    assert!(with_timeout(old.session.next_frame()).await.is_err());

    let mut new = fixture.client();
    assert!(new.create(key("a")).await.created);
    let revision = fixture.put("a", "right");
    let events = new.events(1).await;
    assert_eq!(revisions(&events), [revision]);
    let kv = events[0].kv.as_ref().unwrap();
    assert_eq!(&kv.value[..], b"right");
}

#[tokio::test]
async fn leader_loss_closes_only_the_streams_that_require_a_leader() {
    let fixture = Fixture::new();
    let (mut requiring, mut tolerant) = (fixture.client_requiring_leader(true), fixture.client());
    requiring.create(key("a")).await;
    tolerant.create(key("a")).await;
    fixture.status.send_modify(|status| status.quorum = false);
    let ended = with_timeout(requiring.session.next_frame()).await;
    let ended = ended.expect_err("it requires a leader");
    assert_eq!(ended.message(), "etcdserver: no leader");
    assert!(tolerant.is_quiet().await);
}

/// Watchers start at different revisions and read at different speeds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_watcher_sees_every_revision_once_and_in_order() {
    const LAST: i64 = 3000;
    let mut fixture = Fixture::new();
    let mut readers = tokio::task::JoinSet::new();
    for reader in 0..40 {
        let mut client = fixture.client();
        let range = if reader % 2 == 0 {
            everything(1 + reader)
        } else {
            key("k1")
        };
        let request = WatchCreateRequest {
            start_revision: 2 + reader,
            ..range
        };
        client.send(RequestUnion::CreateRequest(request));
        readers.spawn(async move {
            let mut seen = Vec::new();
            while seen.last() != Some(&LAST) {
                seen.extend(revisions(&client.next().await.events));
                if reader % 5 == 0 {
                    tokio::time::sleep(Duration::from_millis(reader.unsigned_abs() % 4)).await;
                }
            }
            let step = if reader % 2 == 0 { 1 } else { 3 };
            let first = seen[0];
            let expected: Vec<i64> = (first..=LAST).step_by(step).collect();
            assert_eq!(seen, expected, "reader {reader}");
            assert!(
                first - (2 + reader) < step as i64,
                "reader {reader} starts at {first}"
            );
        });
    }
    for revision in 2..=LAST {
        // Every third revision, including the last, changes k1.
        fixture.put(if revision % 3 == LAST % 3 { "k1" } else { "k2" }, "v");
        if revision % 7 == 0 {
            tokio::task::yield_now().await;
        }
    }
    while let Some(reader) = with_timeout(readers.join_next()).await {
        reader.expect("the reader's assertions hold");
    }
}
