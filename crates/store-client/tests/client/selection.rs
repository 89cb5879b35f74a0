//! Endpoint selection: silent endpoints, nodes without quorum, slow links.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use store_api::etcdserverpb::{PutRequest, RangeRequest};
use store_client::{Client, ClientError, ClientOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::fake::{Behaviour, Fake, client};

/// A timeout that no test can wait for, so a call that succeeds did not depend on it.
const NEVER: Duration = Duration::from_secs(3600);
const TEST_LIMIT: Duration = Duration::from_secs(60);

fn client_without_timeouts(endpoints: &[String]) -> Client {
    let options = ClientOptions {
        deadline: NEVER,
        connect_timeout: NEVER,
        ..ClientOptions::default()
    };
    Client::new(endpoints, options).expect("a client")
}

async fn put(client: &Client) -> Result<(), ClientError> {
    let put = timeout(TEST_LIMIT, client.put(PutRequest::default()));
    put.await.expect("the put ends").map(drop)
}

async fn get(client: &Client) -> Result<(), ClientError> {
    let get = timeout(TEST_LIMIT, client.range(RangeRequest::default()));
    get.await.expect("the get ends").map(drop)
}

fn node(has_quorum: bool) -> (Fake, Arc<AtomicBool>) {
    let quorum = Arc::new(AtomicBool::new(has_quorum));
    (Fake::with_quorum(&quorum), quorum)
}

/// A port whose accept queue is full, so that the kernel drops further SYNs.
struct BlackHole {
    address: SocketAddr,
    _listener: TcpListener,
    _queued: Vec<TcpStream>,
}

impl BlackHole {
    async fn new() -> Self {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let listener = socket.listen(0).expect("it listens");
        let address = listener.local_addr().expect("an address");
        let mut queued = Vec::new();
        let wait = Duration::from_millis(200);
        while let Ok(stream) = timeout(wait, TcpStream::connect(address)).await {
            queued.push(stream.expect("it is queued"));
        }
        Self {
            address,
            _listener: listener,
            _queued: queued,
        }
    }
}

/// A relay to `target` with a round trip of 350 ms.
async fn slow_link(target: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            // The TCP and TLS handshakes.
            sleep(Duration::from_millis(700)).await;
            let far = TcpStream::connect(target).await.expect("the target");
            let (near, far) = (near.into_split(), far.into_split());
            delay(near.0, far.1);
            delay(far.0, near.1);
        }
    });
    address
}

fn delay(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
    let (sender, mut in_flight) = mpsc::channel(64);
    tokio::spawn(async move {
        let mut buffer = [0; 4096];
        while let Ok(count @ 1..) = from.read(&mut buffer).await {
            let arrival = Instant::now() + Duration::from_millis(175);
            let _ = sender.send((arrival, buffer[..count].to_vec())).await;
        }
    });
    tokio::spawn(async move {
        while let Some((arrival, bytes)) = in_flight.recv().await {
            sleep_until(arrival).await;
            let _ = to.write_all(&bytes).await;
        }
    });
}

#[tokio::test]
async fn calls_skip_unresponsive_endpoints_without_waiting_for_a_timeout() {
    let (hole, silent) = (BlackHole::new().await, Fake::silent());
    let live = Fake::store(Behaviour::Respond);
    // No SYN-ACK, and no HTTP/2 handshake.
    for dead in [hole.address, silent.address].map(|it| it.to_string()) {
        let endpoints = [dead.clone(), live.address.to_string()];
        let writer = client_without_timeouts(&endpoints);
        put(&writer).await.expect(&dead);
        let failover = writer.last_failover().expect("one was skipped");
        assert_eq!(failover.endpoint, live.address.to_string());
        assert_eq!(failover.skipped[0].endpoint, dead);
        let reader = client_without_timeouts(&endpoints);
        get(&reader).await.expect(&dead);
        let watcher = client_without_timeouts(&endpoints);
        assert_eq!(watcher.select_endpoint().await, Some(1));
    }
    assert_eq!(live.calls(), 4);
}

#[tokio::test]
async fn a_write_that_was_never_sent_is_not_reported_as_unknown() {
    let (hole, silent) = (BlackHole::new().await, Fake::silent());
    let sets = [
        &[hole.address][..],
        &[silent.address],
        &[hole.address, silent.address],
    ];
    for endpoints in sets {
        // Shorter and longer than the connect timeout.
        for deadline in [400, 900].map(Duration::from_millis) {
            let error = put(&client(endpoints, deadline)).await.unwrap_err();
            let ClientError::Unavailable { tried } = &error else {
                panic!("{error}")
            };
            assert_eq!(tried.len(), endpoints.len(), "{error}");
        }
    }
}

#[tokio::test]
async fn a_node_with_quorum_is_preferred() {
    let ((isolated, _), (majority, _)) = (node(false), node(true));
    let endpoints = [isolated.address, majority.address].map(|it| it.to_string());
    let reader = client_without_timeouts(&endpoints);
    get(&reader).await.unwrap();
    let writer = client_without_timeouts(&endpoints);
    put(&writer).await.unwrap();
    assert_eq!((isolated.calls(), majority.calls()), (0, 2));
    assert_eq!(writer.preferred_endpoint(), endpoints[1]);
    let skipped = reader.last_failover().unwrap().skipped;
    assert_eq!(skipped[0].endpoint, endpoints[0]);
}

#[tokio::test]
async fn without_any_quorum_a_node_that_responds_is_used() {
    let (silent, (isolated, _)) = (Fake::silent(), node(false));
    let endpoints = [silent.address, isolated.address];
    get(&client(&endpoints, TEST_LIMIT)).await.unwrap();
    put(&client(&endpoints, TEST_LIMIT)).await.unwrap();
    assert_eq!(isolated.calls(), 2);
}

#[tokio::test]
async fn a_write_during_an_election_goes_to_the_side_that_wins_it() {
    let ((isolated, _), (electing, quorum)) = (node(false), node(false));
    let endpoints = [isolated.address, electing.address].map(|it| it.to_string());
    let client = client_without_timeouts(&endpoints);
    let mut write = Box::pin(put(&client));
    let early = timeout(Duration::from_millis(400), &mut write).await;
    assert!(early.is_err(), "it waits for a leader");
    quorum.store(true, Ordering::SeqCst);
    write.await.unwrap();
    assert_eq!((isolated.calls(), electing.calls()), (0, 1));
}

#[tokio::test]
async fn a_long_lived_reader_leaves_a_node_that_loses_quorum() {
    let ((first, first_quorum), (second, second_quorum)) = (node(true), node(false));
    let endpoints = [first.address, second.address].map(|it| it.to_string());
    let client = client_without_timeouts(&endpoints);
    get(&client).await.unwrap();
    assert_eq!(first.calls(), 1);
    second_quorum.store(true, Ordering::SeqCst);
    first_quorum.store(false, Ordering::SeqCst);
    let moved = async {
        while second.calls() == 0 {
            get(&client).await.unwrap();
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TEST_LIMIT, moved).await.expect("it moves");
}

#[tokio::test]
async fn a_slow_link_is_not_mistaken_for_a_dead_one() {
    let (hole, (isolated, _), (remote, _)) = (BlackHole::new().await, node(false), node(true));
    let slow = slow_link(remote.address).await;
    for endpoints in [&[slow][..], &[hole.address, isolated.address, slow]] {
        let endpoints: Vec<_> = endpoints.iter().map(ToString::to_string).collect();
        let client = client_without_timeouts(&endpoints);
        put(&client).await.unwrap();
        get(&client).await.unwrap();
    }
    assert_eq!((isolated.calls(), remote.calls()), (0, 4));
}
