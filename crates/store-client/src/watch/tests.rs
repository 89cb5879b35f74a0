//! Watchers that stop reading while very many small events arrive, or get too large a response.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use lifecycle::ShutdownTrigger;
use rpc::{Port, Protocols, Services};
use store_api::etcdserverpb::watch_server::{Watch, WatchServer};
use store_api::mvccpb::KeyValue;
use tokio::net::TcpListener;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Streaming};

use super::*;
use crate::ClientOptions;

/// With the default windows, h2 closes a connection that has some 11,000 of these unread.
const EVENTS: i64 = 20_000;

/// Sends every watch the same events, each in a DATA frame of its own.
#[derive(Default)]
struct Chatty {
    calls: AtomicUsize,
    sent: Arc<AtomicUsize>,
}

impl Watch for Chatty {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchResponse, Status>> + Send>>;

    async fn watch(
        &self,
        _: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        let sent = Arc::clone(&self.sent);
        let responses = tokio_stream::iter(0..=EVENTS).then(move |revision| {
            sent.fetch_add(1, Ordering::Relaxed);
            async move {
                tokio::task::yield_now().await;
                Ok(response(revision))
            }
        });
        let open_ended = responses.chain(tokio_stream::pending());
        Ok(Response::new(Box::pin(open_ended)))
    }
}

fn response(mod_revision: i64) -> WatchResponse {
    let kv = Some(KeyValue {
        mod_revision,
        ..KeyValue::default()
    });
    let event = Event {
        kv,
        ..Event::default()
    };
    WatchResponse {
        created: mod_revision == 0,
        events: Vec::from_iter((mod_revision > 0).then_some(event)),
        ..WatchResponse::default()
    }
}

/// Can send its one revision only in fragments.
struct Oversized;

impl Watch for Oversized {
    type WatchStream = <Chatty as Watch>::WatchStream;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let request = request.into_inner().message().await?.unwrap();
        let first = match request.request_union {
            Some(RequestUnion::CreateRequest(create)) if create.fragment => Ok(WatchResponse {
                fragment: true,
                ..response(1)
            }),
            _ => Err(Status::resource_exhausted("the message is too large")),
        };
        let responses = [Ok(response(0)), first, Ok(response(1))];
        Ok(Response::new(Box::pin(tokio_stream::iter(responses))))
    }
}

async fn serve(store: Arc<impl Watch>) -> (Client, ShutdownTrigger) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let services = Services::default().with(WatchServer::from_arc(store));
    let (stop, shutdown) = ShutdownTrigger::new();
    let port = Port::plain(Protocols::Http2);
    tokio::spawn(rpc::serve(listener, port, Arc::new(services), shutdown));
    let options = ClientOptions {
        connect_timeout: Duration::from_secs(60),
        ..ClientOptions::default()
    };
    (Client::new([address], options).unwrap(), stop)
}

#[tokio::test]
async fn a_response_that_is_too_large_is_requested_in_fragments() {
    let (client, _stop) = serve(Arc::new(Oversized)).await;
    let mut watcher = client.watch(WatchCreateRequest::default());
    let batch = timeout(Duration::from_secs(60), watcher.next()).await;
    assert_eq!(batch.unwrap().unwrap().events.len(), 2);
}

#[tokio::test]
async fn a_stalled_watcher_keeps_its_connection_and_blocks_no_other_call() {
    let store = Arc::<Chatty>::default();
    let (client, _stop) = serve(Arc::clone(&store)).await;

    let mut stalled = client.watch(WatchCreateRequest::default());
    assert_eq!(stalled.next().await.unwrap().revision, 1);
    let mut other = client.watch(WatchCreateRequest::default());
    for revision in 1..=EVENTS {
        assert_eq!(other.next().await.unwrap().revision, revision);
    }
    assert!(store.sent.load(Ordering::Relaxed) >= 2 * EVENTS as usize);
    for revision in 2..=EVENTS {
        assert_eq!(stalled.next().await.unwrap().revision, revision);
    }
    assert_eq!(
        store.calls.load(Ordering::Relaxed),
        2,
        "no watch had to reconnect"
    );
}
