//! Endpoint selection: silent endpoints, nodes without quorum, slow links.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rpc::Services;
use store_api::etcdserverpb::{PutRequest, RangeRequest};
use store_client::{Client, ClientError, ClientOptions};
use store_sim::{CLIENT, Machine, network};
use tokio::time::{sleep, timeout};

use crate::fake::{Fake, SIMULATED_PORT, client};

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
    let machine = Machine::at_next_address();
    (Fake::with_quorum(&machine, &quorum), quorum)
}

/// An address that drops SYNs.
fn black_hole() -> SocketAddr {
    let machine = Machine::at_next_address();
    machine.cut_power();
    machine.address(SIMULATED_PORT)
}

/// An address that accepts connections and never sends anything.
fn silent() -> SocketAddr {
    let machine = Machine::at_next_address();
    let address = Fake::simulated(&machine, Services::default()).address;
    machine.set_paused(true);
    address
}

/// A node with quorum, and a round trip of 350 ms.
fn remote_node() -> Fake {
    let machine = Machine::at_next_address();
    network().change(CLIENT, machine.ip(), |link| {
        link.latency = Duration::from_millis(175);
    });
    Fake::with_quorum(&machine, &Arc::new(AtomicBool::new(true)))
}

#[test]
fn calls_skip_unresponsive_endpoints_without_waiting_for_a_timeout() {
    store_sim::test(async {
        let (hole, silent) = (black_hole(), silent());
        let live = Fake::simulated(&Machine::at_next_address(), Services::default());
        // No SYN-ACK, and no HTTP/2 handshake.
        for dead in [hole, silent].map(|it| it.to_string()) {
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
    });
}

#[test]
fn a_write_that_was_never_sent_is_not_reported_as_unknown() {
    store_sim::test(async {
        let (hole, silent) = (black_hole(), silent());
        let sets = [&[hole][..], &[silent], &[hole, silent]];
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
    });
}

#[test]
fn a_node_with_quorum_is_preferred() {
    store_sim::test(async {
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
    });
}

#[test]
fn without_any_quorum_a_node_that_responds_is_used() {
    store_sim::test(async {
        let (silent, (isolated, _)) = (silent(), node(false));
        let endpoints = [silent, isolated.address];
        get(&client(&endpoints, TEST_LIMIT)).await.unwrap();
        put(&client(&endpoints, TEST_LIMIT)).await.unwrap();
        assert_eq!(isolated.calls(), 2);
    });
}

#[test]
fn a_write_during_an_election_goes_to_the_side_that_wins_it() {
    store_sim::test(async {
        let ((isolated, _), (electing, quorum)) = (node(false), node(false));
        let endpoints = [isolated.address, electing.address].map(|it| it.to_string());
        let client = client_without_timeouts(&endpoints);
        let mut write = Box::pin(put(&client));
        let early = timeout(Duration::from_millis(400), &mut write).await;
        assert!(early.is_err(), "it waits for a leader");
        quorum.store(true, Ordering::SeqCst);
        write.await.unwrap();
        assert_eq!((isolated.calls(), electing.calls()), (0, 1));
    });
}

#[test]
fn a_long_lived_reader_leaves_a_node_that_loses_quorum() {
    store_sim::test(async {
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
    });
}

#[test]
fn a_slow_link_is_not_mistaken_for_a_dead_one() {
    store_sim::test(async {
        let (hole, (isolated, _), remote) = (black_hole(), node(false), remote_node());
        let slow = remote.address;
        for endpoints in [&[slow][..], &[hole, isolated.address, slow]] {
            let endpoints: Vec<_> = endpoints.iter().map(ToString::to_string).collect();
            let client = client_without_timeouts(&endpoints);
            put(&client).await.unwrap();
            get(&client).await.unwrap();
        }
        assert_eq!((isolated.calls(), remote.calls()), (0, 4));
    });
}
