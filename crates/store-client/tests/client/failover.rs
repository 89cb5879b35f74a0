//! Which failures make a call fail over to the next endpoint.

use std::time::Duration;

use store_api::errors;
use store_api::etcdserverpb::{PutRequest, RangeRequest};
use store_api::refusal::ConfigDiagnostic;
use store_api::verdict::{CONFIG_REFUSED, Proposed};
use store_client::{Client, ClientError, ClientOptions};
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::fake::{Behaviour, Fake, client, closed_port};

const DEADLINE: Duration = Duration::from_secs(10);

fn range() -> RangeRequest {
    RangeRequest {
        key: "k".into(),
        ..Default::default()
    }
}

fn put() -> PutRequest {
    PutRequest {
        key: "k".into(),
        value: "v".into(),
        ..Default::default()
    }
}

/// A client that has verified its first endpoint, so that a slow probe cannot make it skip that one.
async fn client_on_first(endpoints: &[std::net::SocketAddr], deadline: Duration) -> Client {
    for _ in 0..20 {
        let client = client(endpoints, deadline);
        if client.select_endpoint().await == Some(0) {
            return client;
        }
    }
    panic!("the first endpoint is never selected");
}

#[tokio::test]
async fn a_write_skips_a_closed_port_and_remembers_the_endpoint() {
    let good = Fake::store(Behaviour::Respond);
    let client = client(&[closed_port(), good.address], DEADLINE);
    client
        .put(put())
        .await
        .expect("the second endpoint responds");
    client.put(put()).await.expect("again");
    assert_eq!(good.calls(), 2);
}

#[tokio::test]
async fn a_write_fails_over_if_it_was_not_proposed() {
    let behind = Fake::store(Behaviour::Fail(Proposed::No.mark(errors::no_leader())));
    let good = Fake::store(Behaviour::Respond);
    let client = client_on_first(&[behind.address, good.address], DEADLINE).await;
    client
        .put(put())
        .await
        .expect("the second endpoint responds");
    assert_eq!((behind.calls(), good.calls()), (1, 1));
}

#[tokio::test]
async fn a_write_fails_over_if_the_server_refused_the_stream() {
    // Like a node that shuts down: the last stream that it processed is the probe.
    const GO_AWAY: &[u8] = &[0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0];
    const REFUSED_STREAM: &[u8] = &[0, 0, 4, 3, 0, 0, 0, 0, 3, 0, 0, 0, 7];
    for frame in [GO_AWAY, REFUSED_STREAM] {
        let stops = Fake::frame(frame);
        let good = Fake::store(Behaviour::Respond);
        let client = client(&[stops.address, good.address], DEADLINE);
        client.put(put()).await.expect("the write is safe to retry");
        assert_eq!((stops.calls(), good.calls()), (1, 1));
    }
}

#[tokio::test]
async fn a_write_with_an_unknown_outcome_is_never_sent_twice() {
    let errors = [
        Proposed::Unknown.mark(errors::timeout()),
        // A store that sends no `skein-proposed`, like etcd.
        errors::timeout(),
        Status::internal("broken"),
        Status::deadline_exceeded("late"),
    ];
    for error_status in errors {
        let lost = Fake::store(Behaviour::Fail(error_status.clone()));
        let other = Fake::store(Behaviour::Respond);
        let client = client_on_first(&[lost.address, other.address], DEADLINE).await;
        let error = client.put(put()).await.expect_err("unknown");
        assert!(
            matches!(error, ClientError::OutcomeUnknown { .. }),
            "{error_status}: {error}"
        );
        assert!(
            error.to_string().contains(&lost.address.to_string()),
            "{error}"
        );
        assert_eq!(other.calls(), 0, "{error_status}");
    }
}

#[tokio::test]
async fn an_interrupted_write_is_unknown_and_the_next_one_fails_over() {
    let mut first = Fake::store(Behaviour::Hang);
    let second = Fake::store(Behaviour::Respond);
    let client = client_on_first(&[first.address, second.address], DEADLINE).await;
    let writing = tokio::spawn({
        let client = client.clone();
        async move { client.put(put()).await }
    });
    first.wait_for_calls(1).await;
    first.kill();
    let error = writing
        .await
        .expect("joined")
        .expect_err("the connection was cut");
    assert!(
        matches!(error, ClientError::OutcomeUnknown { .. }),
        "{error}"
    );
    assert_eq!(second.calls(), 0);

    client
        .put(put())
        .await
        .expect("a dead connection is no reason to stop");
    assert_eq!(second.calls(), 1);
}

#[tokio::test]
async fn a_write_that_hangs_is_unknown_at_the_deadline() {
    let hangs = Fake::store(Behaviour::Hang);
    let other = Fake::store(Behaviour::Respond);
    let client = client_on_first(&[hangs.address, other.address], Duration::from_secs(3)).await;
    let error = client.put(put()).await.expect_err("no response");
    assert!(
        matches!(error, ClientError::OutcomeUnknown { .. }),
        "{error}"
    );
    assert_eq!(other.calls(), 0);
    // The next write does not wait for that endpoint again.
    client
        .put(put())
        .await
        .expect("the other endpoint responds");
}

#[tokio::test]
async fn an_admission_error_is_final_and_keeps_its_message() {
    let message = format!("{CONFIG_REFUSED}: Cluster/web: endpoints: empty; add one");
    let refuses = Fake::store(Behaviour::Fail(Status::invalid_argument(message.clone())));
    let other = Fake::store(Behaviour::Respond);
    let client = client_on_first(&[refuses.address, other.address], DEADLINE).await;
    let error = client.put(put()).await.expect_err("refused");
    assert_eq!(
        error,
        ClientError::Refused {
            message,
            must_wait: false,
            diagnostics: vec![ConfigDiagnostic::new(
                "Cluster/web: endpoints: empty; add one"
            )],
        }
    );
    assert_eq!(other.calls(), 0);
}

#[tokio::test]
async fn server_errors_are_not_treated_as_endpoint_failures() {
    let compacted = Fake::store(Behaviour::Fail(errors::compacted()));
    let client1 = client(&[compacted.address], DEADLINE);
    let error = client1.range(range()).await.expect_err("compacted");
    let message = errors::compacted().message().to_owned();
    assert_eq!(
        error,
        ClientError::Answered {
            code: Code::OutOfRange,
            message,
            reason: None
        }
    );

    let missing = Fake::store(Behaviour::Fail(Status::not_found("no such member")));
    let client2 = client(&[missing.address], DEADLINE);
    let error = client2.range(range()).await.expect_err("not found");
    assert!(matches!(error, ClientError::NotFound { .. }), "{error}");
}

#[tokio::test]
async fn a_read_skips_every_kind_of_dead_endpoint() {
    let silent = Fake::silent();
    let garbage = Fake::garbage();
    let hangs = Fake::store(Behaviour::Hang);
    let leaderless = Fake::store(Behaviour::Fail(errors::no_leader()));
    let good = Fake::store(Behaviour::Respond);
    let endpoints = [
        closed_port(),
        silent.address,
        garbage.address,
        hangs.address,
        leaderless.address,
        good.address,
    ];
    let client = client(&endpoints, Duration::from_secs(6));
    client
        .range(range())
        .await
        .expect("the last endpoint responds");
    assert_eq!(good.calls(), 1);
    assert_eq!(leaderless.calls(), 1);
}

#[tokio::test]
async fn the_unavailable_error_lists_every_endpoint_with_its_reason() {
    let (closed, silent, garbage) = (closed_port(), Fake::silent(), Fake::garbage());
    let endpoints = [closed, silent.address, garbage.address];
    let client = client(&endpoints, Duration::from_secs(2));
    let ranging = timeout(DEADLINE, client.range(range()));
    let error = ranging
        .await
        .expect("the deadline holds")
        .expect_err("no endpoint works");
    let ClientError::Unavailable { tried } = &error else {
        panic!("{error}")
    };
    let named: Vec<&str> = tried.iter().map(|tried| tried.endpoint.as_str()).collect();
    assert_eq!(named, endpoints.map(|endpoint| endpoint.to_string()));
    assert!(tried[0].reason.contains("refused"), "{error}");
    assert!(tried[1].reason.contains("no response within"), "{error}");
    assert!(error.to_string().contains(&tried[1].endpoint), "{error}");
}

#[tokio::test]
async fn a_write_to_closed_ports_is_reported_as_unavailable() {
    let endpoints = [closed_port(), closed_port()];
    let error = client(&endpoints, DEADLINE)
        .put(put())
        .await
        .expect_err("no endpoint works");
    let ClientError::Unavailable { tried } = &error else {
        panic!("{error}")
    };
    assert_eq!(tried.len(), 2);
}

#[tokio::test]
async fn at_least_one_endpoint_is_required() {
    let none: [&str; 0] = [];
    let error = Client::new(none, ClientOptions::default()).expect_err("none");
    assert_eq!(error, ClientError::NoEndpoint);
}
