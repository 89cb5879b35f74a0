//! A watch resumes on another endpoint without losing, repeating or splitting revisions.

use std::time::Duration;

use store_api::etcdserverpb::{WatchCreateRequest, WatchResponse};
use store_client::{WatchBatch, WatchError, Watcher};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tonic::Status;

use crate::fake::{Fake, WatchScript, client, closed_port, created, events, header};

/// Sends each watch the responses from `respond`, then fails the stream or keeps it open.
fn script(
    respond: impl Fn(&WatchCreateRequest) -> (Vec<WatchResponse>, After) + Send + 'static,
) -> WatchScript {
    let mut kept = Vec::new();
    Box::new(move |create, sender| {
        let (responses, after) = respond(&create);
        for response in responses {
            sender
                .try_send(Ok(response))
                .expect("the queue has capacity");
        }
        match after {
            After::Keep => kept.push(sender),
            After::Fail => sender
                .try_send(Err(Status::unavailable("going away")))
                .expect("the queue has capacity"),
        }
    })
}

enum After {
    Keep,
    Fail,
}

fn revisions(batch: &WatchBatch) -> Vec<i64> {
    batch
        .events
        .iter()
        .map(|event| event.kv.as_ref().expect("kv").mod_revision)
        .collect()
}

async fn next(watcher: &mut Watcher) -> Result<WatchBatch, WatchError> {
    tokio::time::timeout(Duration::from_secs(10), watcher.next())
        .await
        .expect("in time")
}

fn from(start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: "k".into(),
        start_revision,
        ..Default::default()
    }
}

#[tokio::test]
async fn a_watch_resumes_on_the_next_endpoint_after_the_last_revision() {
    let first = Fake::watch(script(|_| {
        (vec![created(9), events(&[5, 5]), events(&[7])], After::Fail)
    }));
    let (seen, mut requested) = mpsc::channel(4);
    let second = Fake::watch(script(move |create| {
        seen.try_send(create.start_revision)
            .expect("the queue has capacity");
        // The client drops events that the server repeats.
        (
            vec![created(20), events(&[7, 8]), events(&[9])],
            After::Keep,
        )
    }));
    let client = client(&[first.address, second.address], Duration::from_secs(10));
    let mut watcher = client.watch(from(5));
    let mut got = Vec::new();
    while got.len() < 5 {
        got.extend(revisions(&next(&mut watcher).await.expect("events")));
    }
    assert_eq!(got, [5, 5, 7, 8, 9]);
    assert_eq!(requested.recv().await, Some(8));
    assert_eq!(watcher.next_revision(), 10);
}

#[tokio::test]
async fn a_watch_from_now_resumes_from_its_original_start() {
    let first = Fake::watch(script(|_| (vec![created(41)], After::Fail)));
    let (seen, mut requested) = mpsc::channel(4);
    let second = Fake::watch(script(move |create| {
        seen.try_send(create.start_revision)
            .expect("the queue has capacity");
        (vec![created(50), events(&[42, 50])], After::Keep)
    }));
    let client = client(&[first.address, second.address], Duration::from_secs(10));
    let mut watcher = client.watch(from(0));
    let batch = next(&mut watcher).await.expect("events");
    assert_eq!(revisions(&batch), [42, 50]);
    assert_eq!(
        requested.recv().await,
        Some(42),
        "the missed events are requested"
    );
}

#[tokio::test]
async fn a_leaderless_endpoint_is_used_only_if_no_endpoint_has_a_leader() {
    let silent = || Fake::leaderless(script(|_| (vec![created(1)], After::Keep)));
    let (one, two) = (silent(), silent());
    let with_leader = Fake::watch(script(|_| (vec![created(1), events(&[7])], After::Keep)));
    let deadline = Duration::from_secs(10);
    let some = client(&[one.address, two.address, with_leader.address], deadline);
    let batch = next(&mut some.watch(from(5))).await.expect("events");
    assert_eq!(revisions(&batch), [7]);

    let respond = |_: &_| (vec![created(1), events(&[8])], After::Keep);
    let last = Fake::leaderless(script(respond));
    let none = client(&[last.address, closed_port()], deadline);
    let batch = next(&mut none.watch(from(5))).await.expect("events");
    assert_eq!(revisions(&batch), [8]);
}

#[tokio::test]
async fn fragments_form_one_batch_and_an_incomplete_one_is_fetched_again() {
    let fragment = |revisions: &[i64], fragment| WatchResponse {
        fragment,
        ..events(revisions)
    };
    let first = Fake::watch(script(move |_| {
        (vec![created(5), fragment(&[5], true)], After::Fail)
    }));
    let second = Fake::watch(script(move |create| {
        assert_eq!(create.start_revision, 5);
        (
            vec![created(5), fragment(&[5], true), fragment(&[5, 5], false)],
            After::Keep,
        )
    }));
    let client = client(&[first.address, second.address], Duration::from_secs(10));
    let mut watcher = client.watch(from(5));
    assert_eq!(
        revisions(&next(&mut watcher).await.expect("events")),
        [5, 5, 5]
    );
}

#[tokio::test]
async fn progress_moves_the_position_and_old_progress_does_not() {
    let progress = |revision| WatchResponse {
        header: header(revision),
        ..Default::default()
    };
    let first = Fake::watch(script(move |_| {
        (vec![created(9), progress(30), progress(12)], After::Fail)
    }));
    let second = Fake::watch(script(|create| {
        assert_eq!(create.start_revision, 31);
        (vec![created(31), events(&[31])], After::Keep)
    }));
    let client = client(&[first.address, second.address], Duration::from_secs(10));
    let mut watcher = client.watch(from(5));
    let batch = next(&mut watcher).await.expect("progress");
    assert_eq!((batch.revision, batch.events.len()), (30, 0));
    assert_eq!(revisions(&next(&mut watcher).await.expect("events")), [31]);
}

#[tokio::test]
async fn compaction_and_cancellation_end_the_watch_with_their_reason() {
    let compacted = WatchResponse {
        canceled: true,
        compact_revision: 77,
        header: header(90),
        ..Default::default()
    };
    let server = Fake::watch(script(move |_| {
        (vec![created(90), compacted.clone()], After::Keep)
    }));
    let error = next(&mut client(&[server.address], Duration::from_secs(5)).watch(from(3))).await;
    assert_eq!(
        error,
        Err(WatchError::Compacted {
            compact_revision: 77
        })
    );

    let canceled = WatchResponse {
        canceled: true,
        cancel_reason: "permission denied".into(),
        ..created(90)
    };
    let server = Fake::watch(script(move |_| (vec![canceled.clone()], After::Keep)));
    let error = next(&mut client(&[server.address], Duration::from_secs(5)).watch(from(3))).await;
    assert_eq!(
        error,
        Err(WatchError::Canceled {
            reason: "permission denied".into()
        })
    );
}

#[tokio::test]
async fn a_watch_without_an_available_endpoint_fails_and_keeps_its_position() {
    let silent = Fake::silent();
    let client = client(&[closed_port(), silent.address], Duration::from_millis(900));
    let mut watcher = client.watch(from(3));
    let error = next(&mut watcher).await.expect_err("no endpoint works");
    let text = error.to_string();
    assert!(
        text.contains("refused") && text.contains(&silent.address.to_string()),
        "{text}"
    );
    assert_eq!(watcher.next_revision(), 3);
}

#[tokio::test]
async fn a_watch_behind_a_load_balancer_leaves_a_node_without_a_leader() {
    let stranded = Fake::leaderless(script(|_| (vec![created(1)], After::Keep)));
    let healthy = Fake::watch(script(|_| (vec![created(1), events(&[7])], After::Keep)));
    let balancer = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = client(&[balancer.local_addr().unwrap()], Duration::from_secs(10));
    let targets = [stranded.address, healthy.address];
    tokio::spawn(async move {
        for target in targets {
            let (mut from, _) = balancer.accept().await.unwrap();
            let mut to = TcpStream::connect(target).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut from, &mut to).await });
        }
    });
    assert_eq!(
        revisions(&next(&mut client.watch(from(5))).await.unwrap()),
        [7]
    );
}

#[tokio::test]
async fn a_watch_that_requires_a_leader_reports_that_there_is_none() {
    let stranded = Fake::leaderless(script(|_| (vec![created(1)], After::Keep)));
    let client = client(&[stranded.address], Duration::from_millis(500));
    let result = next(&mut client.watch(from(5)).require_leader()).await;
    assert!(
        matches!(result, Err(WatchError::Unavailable(_))),
        "{result:?}"
    );
}

#[tokio::test]
async fn a_watch_ends_when_the_store_was_restored() {
    let original = Fake::watch(script(|_| (vec![created(6), events(&[7])], After::Fail)));
    let restored = Fake::watch(script(|_| {
        let mut response = created(3);
        response.header.as_mut().unwrap().cluster_id += 1;
        (vec![response], After::Keep)
    }));
    let client = client(
        &[original.address, restored.address],
        Duration::from_secs(10),
    );
    let mut watcher = client.watch(from(5));
    assert_eq!(revisions(&next(&mut watcher).await.unwrap()), [7]);
    assert_eq!(
        next(&mut watcher).await,
        Err(WatchError::Compacted {
            compact_revision: 3
        })
    );
}
