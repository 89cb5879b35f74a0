//! Who is ended when clients leave too much unread.

use futures_util::FutureExt;
use tokio::time::timeout;

use super::*;

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    let limit = SWEEP_INTERVAL * 30;
    timeout(limit, future).await.expect("it comes in time")
}

#[test]
fn answers_wait_while_earlier_ones_are_unread() {
    let connection = ConnectionBudget::new(&Arc::default());
    let try_reserve = |bytes| connection.polling(|| reserve(bytes).now_or_never());
    let half = UNREAD_BYTES_MAX as usize / 2;
    let first = try_reserve(half + 1)
        .expect("there is room")
        .expect("it counts");
    assert!(try_reserve(half).is_none(), "it has to wait");
    assert!(
        matches!(try_reserve(RESERVED_BYTES_MIN - 1), Some(None)),
        "small ones pass"
    );
    drop(first);
    let all = try_reserve(usize::MAX).expect("one of any size passes alone");
    assert!(try_reserve(RESERVED_BYTES_MIN).is_none());
    drop(all);
    assert!(try_reserve(half).is_some());
    assert!(
        matches!(reserve(half).now_or_never(), Some(None)),
        "no connection"
    );
}

#[tokio::test]
async fn who_does_not_read_on_is_ended_when_others_wait_for_the_room() {
    let port = Arc::<PortBudget>::default();
    let take = |connection: &ConnectionBudget| {
        let reservation = CONNECTION.scope(connection.clone(), reserve(usize::MAX));
        async { reservation.await.expect("it counts").attach(b"all") }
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
    assert!(reader.evicted().now_or_never().is_none(), "it reads on");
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
async fn who_has_much_unread_leaves_room_to_others() {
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
async fn who_waits_to_leave_room_has_those_ended_who_do_not_read_on() {
    let port = Arc::<PortBudget>::default();
    let take = async |connection: &ConnectionBudget, bytes| {
        let reservation = CONNECTION.scope(connection.clone(), reserve(bytes)).await;
        reservation.expect("it counts").attach(b"all")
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
    // There is room for this, but less than the reader has.
    let reserving = take(&reader, most / 8);
    let ended = async {
        for connection in &stalled {
            connection.evicted().await;
        }
    };
    tokio::select! {
        () = with_timeout(ended) => {}
        _ = reserving => panic!("it leaves room to others"),
    }
}

#[tokio::test]
async fn who_does_not_go_on_is_ended_when_too_much_waits_and_the_one_with_the_most_first() {
    let port = Arc::<PortBudget>::default();
    let [less, active, stalled] = [2, 4, 3].map(|parts| {
        let connection = ConnectionBudget::new(&port);
        connection.add_backlog(parts * (BACKLOG_SOFT_LIMIT / 8));
        connection
    });
    let progressing = async {
        loop {
            active.record_progress(BACKLOG_SOFT_LIMIT / 256);
            // Whatever comes to wait is a reason to look.
            active.add_backlog(1);
            active.remove_backlog(1);
            sleep(SWEEP_INTERVAL / 10).await;
        }
    };
    tokio::select! {
        () = with_timeout(stalled.evicted()) => {}
        () = progressing => {}
    }
    assert!(active.evicted().now_or_never().is_none(), "it goes on");
    assert!(
        less.evicted().now_or_never().is_none(),
        "there is room again"
    );
}

#[test]
fn who_has_the_most_is_ended_at_once_when_far_too_much_waits() {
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
        "what waits for the other is as good as free"
    );
    let third = ConnectionBudget::new(&port);
    third.add_backlog(BACKLOG_HARD_LIMIT / 4 * 3);
    assert!(
        is_evicted(&third),
        "there is too much without the other, too"
    );
}

#[test]
fn who_does_not_go_on_is_ended_before_one_that_has_somewhat_more() {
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
fn who_has_read_everything_has_its_time_again() {
    let connection = ConnectionBudget::new(&Arc::default());
    connection.add_backlog(1);
    assert!((1..STALLED_SWEEPS_MAX).all(|_| !connection.check_stalled()));
    connection.remove_backlog(1);
    connection.add_backlog(1);
    assert!((1..STALLED_SWEEPS_MAX).all(|_| !connection.check_stalled()));
    assert!(connection.check_stalled());
}

#[test]
fn who_has_the_most_calls_is_ended_when_there_are_too_many() {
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
        "there is room again"
    );
    drop((few, more));
    assert_eq!(port.calls.load(Ordering::Relaxed), 0);
}
