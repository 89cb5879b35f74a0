//! The cost of delivering an event to many streams.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;

#[tokio::test]
async fn events_do_not_poll_the_requests_of_a_stream() {
    let mut fixture = Fixture::new();
    let (requests, mut inbound) = mpsc::channel(1);
    let polls = Arc::<AtomicUsize>::default();
    let counted = Arc::clone(&polls);
    let requested = stream::poll_fn(move |context| {
        counted.fetch_add(1, Ordering::Relaxed);
        inbound.poll_recv(context)
    });
    let session = Session::open(
        fixture.context.clone(),
        requested.boxed(),
        Caller::Anonymous,
        true,
    );
    let mut client = Client { requests, session };
    client.create(key("a")).await;
    for _ in 0..100 {
        let revision = fixture.put("a", "v");
        assert_eq!(revisions(&client.next().await.events), [revision]);
    }
    assert_eq!(polls.load(Ordering::Relaxed), 2);
    assert!(client.create(key("b")).await.created);
}

#[tokio::test]
async fn a_watcher_that_starts_within_a_batch_shares_its_bytes() {
    let mut fixture = Fixture::new();
    let (mut all, mut later, mut none) = (fixture.client(), fixture.client(), fixture.client());
    for (client, start_revision) in [(&mut all, 2), (&mut later, 4), (&mut none, 6)] {
        let create = WatchCreateRequest {
            start_revision,
            ..key("a")
        };
        client.create(create).await;
    }
    // The hub does not run in between, so revisions 2 to 6 are one batch.
    for key in ["a", "a", "a", "a", "b"] {
        fixture.put(key, "v");
    }
    let (all, later) = (all.frame().await.events, later.frame().await.events);
    assert_eq!(all.as_ptr_range().end, later.as_ptr_range().end);
    let later = WatchResponse::decode(later).expect("events");
    assert_eq!(revisions(&later.events), [4, 5]);
    let next = fixture.put("a", "v");
    assert_eq!(revisions(&none.next().await.events), [next]);
}

#[tokio::test]
async fn a_paced_fan_out_delivers_every_revision_once_and_in_order() {
    let mut fixture = Fixture::new();
    let mut clients = Vec::new();
    for _ in 0..300 {
        let mut client = fixture.client();
        client.create(key("a")).await;
        clients.push(client);
    }
    for _ in 0..3 {
        let mut written = Vec::new();
        for _ in 0..10 {
            written.push(fixture.put("a", "v"));
            tokio::task::yield_now().await;
        }
        for client in &mut clients {
            assert_eq!(revisions(&client.events(10).await), written);
        }
    }
}
