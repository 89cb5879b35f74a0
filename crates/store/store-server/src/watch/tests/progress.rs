//! Progress responses never move a client's resume position backwards.

use super::*;

fn request_progress(client: &Client) {
    client.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
}

#[track_caller]
fn assert_progress(response: &WatchResponse, watch_id: i64, revision: i64) {
    assert!(response.events.is_empty() && !response.canceled);
    let header = response.header.expect("a header");
    assert_eq!((response.watch_id, header.revision), (watch_id, revision));
}

#[tokio::test]
async fn a_progress_request_waits_until_every_watcher_has_reached_its_start() {
    let mut fixture = Fixture::new();
    let mut client = fixture.client();
    client.create(key("quiet")).await;
    client.create(everything(5)).await;
    request_progress(&client);
    for _ in 2..=4 {
        assert!(client.is_quiet().await);
        fixture.put("a", "v");
        fixture.published().await;
    }
    assert_progress(&client.next().await, -1, 4);
}

#[tokio::test]
async fn cancelling_a_future_watcher_releases_the_progress_response() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let watch_id = client.create(everything(i64::MAX)).await.watch_id;
    request_progress(&client);
    assert!(client.is_quiet().await);
    client.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    assert!(client.next().await.canceled);
    assert_progress(&client.next().await, -1, 1);
}

#[tokio::test]
async fn periodic_notifications_skip_a_watcher_until_it_has_reached_its_start() {
    let mut fixture = Fixture::with_limits(Limits {
        watch_progress_interval: Duration::from_millis(5),
        ..Limits::default()
    });
    let mut client = fixture.client();
    for start_revision in [3, 0] {
        let create = WatchCreateRequest {
            progress_notify: true,
            start_revision,
            ..key("quiet")
        };
        assert!(client.create(create).await.created);
    }
    for _ in 0..3 {
        assert_progress(&client.next().await, 1, 1);
    }
    fixture.put("a", "v");
    fixture.published().await;
    assert_progress(&client.next().await, 0, 2);
}

#[tokio::test]
async fn a_compaction_that_passes_a_quiet_watcher_is_followed_by_a_notification() {
    let mut fixture = Fixture::new();
    let mut client = fixture.client();
    let notified = WatchCreateRequest {
        progress_notify: true,
        ..key("quiet")
    };
    client.create(key("other")).await;
    let watch_id = client.create(notified).await.watch_id;
    let event = fixture.put("quiet", "v");
    let [.., earlier, last] = [(); 4].map(|()| fixture.put("a", "v"));
    fixture.published().await;
    fixture.apply(Command::Compact { revision: earlier });
    assert_eq!(revisions(&client.events(1).await), [event]);
    assert_progress(&client.next().await, watch_id, last);

    // The client can still resume after this one.
    fixture.apply(Command::Compact { revision: last });
    assert!(client.is_quiet().await);
}
