//! Reservations, and which client is evicted when a port is over its limits.

use futures_util::FutureExt;
use tokio::time::timeout;

use super::held::HeldMemory;
use super::limits::{
    BACKLOG_HARD_LIMIT, BACKLOG_SOFT_LIMIT, PORT_CALLS_MAX, PORT_UNREAD_BYTES_MAX, UNREAD_BYTES_MAX,
};
use super::reservation::{Reservation, reserve, reserve_or_refuse};
use super::*;
use crate::clients::Clients;

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    let limit = SWEEP_INTERVAL * 30;
    timeout(limit, future).await.expect("timed out")
}

#[test]
fn responses_wait_while_earlier_ones_are_unread() {
    let connection = ConnectionBudget::new(&Arc::default());
    let try_reserve = |bytes| connection.polling(|| reserve(bytes).now_or_never());
    let half = UNREAD_BYTES_MAX as usize / 2;
    let first = try_reserve(half + 1)
        .expect("capacity is available")
        .expect("it needs a reservation");
    assert!(try_reserve(half).is_none(), "it has to wait");
    assert!(
        matches!(try_reserve(RESERVED_BYTES_MIN - 1), Some(None)),
        "small responses need no reservation"
    );
    drop(first);
    let all = try_reserve(usize::MAX).expect("a single response of any size fits");
    assert!(try_reserve(RESERVED_BYTES_MIN).is_none());
    drop(all);
    assert!(try_reserve(half).is_some());
    assert!(
        matches!(reserve(half).now_or_never(), Some(None)),
        "no connection"
    );
}

#[tokio::test]
async fn evicts_stalled_readers_when_others_wait_for_capacity() {
    let port = Arc::<PortBudget>::default();
    let take = |connection: &ConnectionBudget| {
        let reservation = CONNECTION.scope(connection.clone(), reserve(usize::MAX));
        async {
            reservation
                .await
                .expect("it needs a reservation")
                .attach(b"all")
        }
    };
    let many = PORT_UNREAD_BYTES_MAX / UNREAD_BYTES_MAX;
    let holders: Vec<ConnectionBudget> = (0..many).map(|_| ConnectionBudget::new(&port)).collect();
    let mut held = Vec::new();
    for connection in &holders {
        held.push(take(connection).await);
    }
    let other = ConnectionBudget::new(&port);
    let waiting = tokio::spawn(take(&other));
    let waits = other.clone();
    let (reader, stalled) = holders.split_first().expect("there are some");
    let reading = async {
        loop {
            reader.record_progress(UNREAD_BYTES_MAX as usize / 256);
            sleep(SWEEP_INTERVAL / 10).await;
        }
    };
    let ended = async {
        for connection in stalled {
            connection.evicted().await;
        }
    };
    tokio::select! {
        () = with_timeout(ended) => {}
        () = reading => {}
    }
    assert!(
        reader.evicted().now_or_never().is_none(),
        "it is still reading"
    );
    assert!(!waiting.is_finished());
    assert!(
        waits.evicted().now_or_never().is_none(),
        "it has nothing to read"
    );
    held.pop();
    drop((waiting.await.unwrap(), holders, held, other, waits));
    assert!(port.registry().connections.is_empty());
}

#[tokio::test]
async fn a_slow_reader_leaves_capacity_to_others() {
    let port = Arc::<PortBudget>::default();
    let take = |connection: &ConnectionBudget, part| {
        let reservation = reserve(UNREAD_BYTES_MAX as usize / part);
        CONNECTION
            .scope(connection.clone(), reservation)
            .now_or_never()
            .flatten()
    };
    let many = PORT_UNREAD_BYTES_MAX / UNREAD_BYTES_MAX;
    let greedy: Vec<ConnectionBudget> = (0..many).map(|_| ConnectionBudget::new(&port)).collect();
    let takes = |connection| std::iter::from_fn(move || take(connection, 8));
    let mut held: Vec<Reservation> = greedy.iter().flat_map(takes).collect();
    let other = ConnectionBudget::new(&port);
    assert!(take(&other, 4).is_some());
    assert!(take(&greedy[0], 8).is_none());
    held.retain(|reservation| !Arc::ptr_eq(&reservation.0.claim.connection.0, &greedy[0].0));
    assert!(take(&greedy[0], 8).is_some(), "it has read everything");
}

#[tokio::test]
async fn waiting_for_a_fair_share_evicts_stalled_readers() {
    let port = Arc::<PortBudget>::default();
    let take = async |connection: &ConnectionBudget, bytes| {
        let reservation = CONNECTION.scope(connection.clone(), reserve(bytes)).await;
        reservation.expect("it needs a reservation").attach(b"all")
    };
    let most = UNREAD_BYTES_MAX as usize;
    let others = PORT_UNREAD_BYTES_MAX / UNREAD_BYTES_MAX - 1;
    let stalled: Vec<ConnectionBudget> =
        (0..others).map(|_| ConnectionBudget::new(&port)).collect();
    let mut held = Vec::new();
    for connection in &stalled {
        held.push(take(connection, most).await);
    }
    let reader = ConnectionBudget::new(&port);
    held.push(take(&reader, most / 4 * 3).await);
    // This would fit, but the reader already holds more than the port has left.
    let reserving = take(&reader, most / 8);
    let ended = async {
        for connection in &stalled {
            connection.evicted().await;
        }
    };
    tokio::select! {
        () = with_timeout(ended) => {}
        _ = reserving => panic!("it must leave capacity to others"),
    }
}

#[tokio::test]
async fn evicts_the_largest_stalled_backlog_above_the_soft_limit() {
    let port = Arc::<PortBudget>::default();
    let [less, active, stalled] = [2, 4, 3].map(|parts| {
        let connection = ConnectionBudget::new(&port);
        connection.add_backlog(parts * (BACKLOG_SOFT_LIMIT / 8));
        connection
    });
    let progressing = async {
        loop {
            active.record_progress(BACKLOG_SOFT_LIMIT / 256);
            sleep(SWEEP_INTERVAL / 10).await;
        }
    };
    tokio::select! {
        () = with_timeout(stalled.evicted()) => {}
        () = progressing => {}
    }
    assert!(
        active.evicted().now_or_never().is_none(),
        "it makes progress"
    );
    assert!(
        less.evicted().now_or_never().is_none(),
        "the port is below the limit again"
    );
}

#[tokio::test]
async fn evicts_the_largest_backlog_immediately_above_the_hard_limit() {
    let port = Arc::<PortBudget>::default();
    let [less, most] = [1, 2].map(|parts| {
        let connection = ConnectionBudget::new(&port);
        connection.add_backlog(parts * (BACKLOG_HARD_LIMIT / 3));
        connection
    });
    less.add_backlog(8);
    let is_evicted = |connection: &ConnectionBudget| connection.evicted().now_or_never().is_some();
    assert!(is_evicted(&most));
    less.add_backlog(8);
    assert!(
        !is_evicted(&less),
        "the backlog of an evicted client does not count"
    );
    let third = ConnectionBudget::new(&port);
    third.add_backlog(BACKLOG_HARD_LIMIT / 4 * 3);
    assert!(
        is_evicted(&third),
        "the remaining backlog is over the limit again"
    );
}

#[tokio::test]
async fn evicts_a_stalled_client_before_a_slightly_larger_active_one() {
    let port = Arc::<PortBudget>::default();
    let [stalled, more] = [2, 3].map(|parts| {
        let connection = ConnectionBudget::new(&port);
        connection.add_backlog(parts * (BACKLOG_HARD_LIMIT / 5));
        connection
    });
    stalled.check_stalled();
    more.add_backlog(8);
    let is_evicted = |connection: &ConnectionBudget| connection.evicted().now_or_never().is_some();
    assert!(is_evicted(&stalled) && !is_evicted(&more));
}

#[test]
fn reading_everything_resets_the_stall_count() {
    let connection = ConnectionBudget::new(&Arc::default());
    connection.add_backlog(1);
    assert!((1..STALLED_SWEEPS_MAX).all(|_| !connection.check_stalled()));
    connection.remove_backlog(1);
    connection.add_backlog(1);
    assert!((1..STALLED_SWEEPS_MAX).all(|_| !connection.check_stalled()));
    assert!(connection.check_stalled());
}

#[test]
fn evicts_the_client_with_the_most_calls_above_the_limit() {
    let port = Arc::<PortBudget>::default();
    let is_evicted = |connection: &ConnectionBudget| connection.evicted().now_or_never().is_some();
    let [few, most, more] = [10, PORT_CALLS_MAX / 2, PORT_CALLS_MAX / 4].map(|count| {
        let connection = ConnectionBudget::new(&port);
        connection.set_open_calls(count);
        connection
    });
    few.set_open_calls(20);
    assert!(!is_evicted(&most));
    few.set_open_calls(PORT_CALLS_MAX / 4 + 1);
    assert!(is_evicted(&most));
    assert!(!is_evicted(&few) && !is_evicted(&more));
    drop(most);
    few.set_open_calls(10);
    more.set_open_calls(PORT_CALLS_MAX - 10);
    assert!(
        !is_evicted(&few) && !is_evicted(&more),
        "the port is below the limit again"
    );
    drop((few, more));
    assert_eq!(port.calls.load(Ordering::Relaxed), 0);
}

#[test]
fn evicts_the_client_for_which_the_most_is_held() {
    let port = Arc::<PortBudget>::default();
    let (greedy, modest) = (ConnectionBudget::new(&port), ConnectionBudget::new(&port));
    let hold_all = || [(); 4].map(|()| greedy.polling(|| HeldMemory::charge(usize::MAX)));
    drop(hold_all());
    let _held = hold_all();
    assert!(greedy.evicted().now_or_never().is_none());
    // A response that is larger than its reservation, as JSON is.
    let _json = modest.polling(|| {
        let reservation = reserve(RESERVED_BYTES_MIN).now_or_never().unwrap().unwrap();
        reservation.attach(vec![0; RESERVED_BYTES_MIN + 1])
    });
    assert!(greedy.evicted().now_or_never().is_some());
    assert!(modest.evicted().now_or_never().is_none());
}

/// A connection of `user`. All have the same address.
fn connection_of(port: &Arc<PortBudget>, user: &str) -> ConnectionBudget {
    let registration = Arc::<Clients>::default().register([127, 0, 0, 1].into());
    registration.0.set_user(user);
    ConnectionBudget::of_client(port, Arc::clone(&registration.0))
}

fn is_named(user: &str) -> bool {
    let recent = greedy::recent();
    recent.iter().any(|it| it.user.as_deref() == Some(user))
}

#[tokio::test(start_paused = true)]
async fn a_client_with_slow_readers_is_refused_and_delays_no_other() {
    const BYTES: usize = 16 << 20;
    let port = Arc::new(PortBudget::new(1 << 30));
    let take = |user, bytes| CONNECTION.scope(connection_of(&port, user), reserve_or_refuse(bytes));
    let is_taken = |user, bytes| matches!(take(user, bytes).now_or_never(), Some(Ok(Some(_))));
    let unread = Vec::from_iter(std::iter::from_fn(|| take("slow", BYTES).now_or_never()));
    assert_eq!(unread.len(), 6);
    let mut waiting = pin!(take("slow", BYTES));
    assert!((&mut waiting).now_or_never().is_none());
    assert!(is_taken("other", 2 * BYTES) && is_taken("slow", RESERVED_BYTES_MIN));
    let refusal = waiting.await.unwrap_err();
    assert_eq!(refusal.code(), tonic::Code::ResourceExhausted);
    drop(unread);
    assert!(is_taken("slow", BYTES));
}

#[tokio::test(start_paused = true)]
async fn a_full_share_evicts_the_stalled_readers_of_that_client_only() {
    let port = Arc::new(PortBudget::new(1 << 30));
    let take = async |connection: &ConnectionBudget| {
        let reservation = CONNECTION.scope(connection.clone(), reserve(16 << 20));
        reservation.await.unwrap().attach(b"unread")
    };
    let (pausing, mut held) = (connection_of(&port, "pausing"), Vec::new());
    let stalled = [(); 7].map(|()| connection_of(&port, "stalled"));
    for connection in stalled[..6].iter().chain([&pausing]) {
        held.push(take(connection).await);
    }
    tokio::select! {
        () = with_timeout(stalled[0].evicted()) => {}
        _ = take(&stalled[6]) => panic!("the share is full"),
    }
    assert!(pausing.evicted().now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_long_queue_that_moves_is_neither_refused_nor_named() {
    let port = Arc::new(PortBudget::new(1 << 30));
    let read = |_| {
        CONNECTION.scope(connection_of(&port, "busy"), async {
            let _reservation = reserve_or_refuse(16 << 20).await.unwrap();
            sleep(2 * SWEEP_INTERVAL).await;
        })
    };
    futures_util::future::join_all((0..60).map(read)).await;
    assert!(!is_named("busy"));
}

#[tokio::test(start_paused = true)]
async fn concurrent_reads_are_refused_only_if_they_are_read_slowly() {
    const BYTES: usize = 16 << 20;
    // No response finishes within 16 s at either pace, and neither pace counts as stalled.
    for (per_second, expected) in [(1 << 20, true), (128 << 10, false)] {
        for connections in [1, 9] {
            let port = Arc::new(PortBudget::new(1 << 30));
            let connections =
                Vec::from_iter((0..connections).map(|_| connection_of(&port, "paced")));
            let read = async |connection: &ConnectionBudget| {
                let reserving = CONNECTION.scope(connection.clone(), reserve_or_refuse(BYTES));
                let Ok(reservation) = reserving.await else {
                    return false;
                };
                let _unread = reservation.unwrap().attach(b"unread");
                for _ in 0..BYTES / per_second {
                    sleep(SWEEP_INTERVAL).await;
                    connection.record_progress(per_second);
                }
                true
            };
            let reads = connections.iter().cycle().take(9).map(read);
            let served = futures_util::future::join_all(reads).await;
            assert_eq!(served.iter().all(|it| *it), expected, "{served:?}");
        }
    }
}

#[test]
fn many_small_connections_of_one_client_are_evicted_before_a_larger_one() {
    let port = Arc::new(PortBudget::new(1 << 30));
    let part = port.limits.held / 16;
    let hold = |user, bytes| {
        let connection = connection_of(&port, user);
        (connection.polling(|| HeldMemory::charge(bytes)), connection)
    };
    let (_held, larger) = hold("larger", 4 * part);
    let many = [(); 13].map(|()| hold("many", part));
    let is_evicted = |connection: &ConnectionBudget| connection.evicted().now_or_never().is_some();
    assert_eq!(many.iter().filter(|(_, it)| is_evicted(it)).count(), 1);
    assert!(!is_evicted(&larger) && !is_named("larger"));
}
