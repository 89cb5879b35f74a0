//! Who is ended when clients leave too much unread.

use futures_util::FutureExt;
use tokio::time::timeout;

use super::*;

async fn in_time<T>(future: impl Future<Output = T>) -> T {
    let patience = LOOK_EVERY * 30;
    timeout(patience, future).await.expect("it comes in time")
}

#[test]
fn answers_wait_while_earlier_ones_are_unread() {
    let connection = Unread::new(&Arc::default());
    let room = |bytes| connection.polling(|| room_for(bytes).now_or_never());
    let half = UNREAD_BYTES_MAX as usize / 2;
    let first = room(half + 1).expect("there is room").expect("it counts");
    assert!(room(half).is_none(), "it has to wait");
    assert!(
        matches!(room(COUNTED_BYTES - 1), Some(None)),
        "small ones pass"
    );
    drop(first);
    let all = room(usize::MAX).expect("one of any size passes alone");
    assert!(room(COUNTED_BYTES).is_none());
    drop(all);
    assert!(room(half).is_some());
    assert!(
        matches!(room_for(half).now_or_never(), Some(None)),
        "no connection"
    );
}

#[tokio::test]
async fn who_does_not_read_on_is_ended_when_others_wait_for_the_room() {
    let all = Arc::<AllUnread>::default();
    let take = |one: &Unread| {
        let room = CONNECTION.scope(one.clone(), room_for(usize::MAX));
        async { room.await.expect("it counts").held_by(b"all") }
    };
    let many = ALL_UNREAD_BYTES_MAX / UNREAD_BYTES_MAX;
    let holders: Vec<Unread> = (0..many).map(|_| Unread::new(&all)).collect();
    let mut held = Vec::new();
    for one in &holders {
        held.push(take(one).await);
    }
    let other = Unread::new(&all);
    let waiting = tokio::spawn(take(&other));
    let waits = other.clone();
    let (reader, deaf) = holders.split_first().expect("there are some");
    let reading = async {
        loop {
            reader.went_on(UNREAD_BYTES_MAX as usize / 256);
            sleep(LOOK_EVERY / 10).await;
        }
    };
    let ended = async {
        for one in deaf {
            one.ended().await;
        }
    };
    tokio::select! {
        () = in_time(ended) => {}
        () = reading => {}
    }
    assert!(reader.ended().now_or_never().is_none(), "it reads on");
    assert!(!waiting.is_finished());
    assert!(
        waits.ended().now_or_never().is_none(),
        "it has nothing to read"
    );
    held.pop();
    drop((waiting.await.unwrap(), holders, held, other, waits));
    assert!(all.looks().connections.is_empty());
}

#[tokio::test]
async fn who_has_much_unread_leaves_room_to_others() {
    let all = Arc::<AllUnread>::default();
    let take = |one: &Unread, part| {
        let room = room_for(UNREAD_BYTES_MAX as usize / part);
        CONNECTION.scope(one.clone(), room).now_or_never().flatten()
    };
    let many = ALL_UNREAD_BYTES_MAX / UNREAD_BYTES_MAX;
    let greedy: Vec<Unread> = (0..many).map(|_| Unread::new(&all)).collect();
    let takes = |one| std::iter::from_fn(move || take(one, 8));
    let mut held: Vec<Room> = greedy.iter().flat_map(takes).collect();
    let other = Unread::new(&all);
    assert!(take(&other, 4).is_some());
    assert!(take(&greedy[0], 8).is_none());
    held.retain(|room| !Arc::ptr_eq(&room.0.share.connection.0, &greedy[0].0));
    assert!(take(&greedy[0], 8).is_some(), "it has read everything");
}

#[tokio::test]
async fn who_waits_to_leave_room_has_those_ended_who_do_not_read_on() {
    let all = Arc::<AllUnread>::default();
    let take = async |one: &Unread, bytes| {
        let room = CONNECTION.scope(one.clone(), room_for(bytes)).await;
        room.expect("it counts").held_by(b"all")
    };
    let most = UNREAD_BYTES_MAX as usize;
    let others = ALL_UNREAD_BYTES_MAX / UNREAD_BYTES_MAX - 1;
    let deaf: Vec<Unread> = (0..others).map(|_| Unread::new(&all)).collect();
    let mut held = Vec::new();
    for one in &deaf {
        held.push(take(one, most).await);
    }
    let reader = Unread::new(&all);
    held.push(take(&reader, most / 4 * 3).await);
    // There is room for this, but less than the reader has.
    let asking = take(&reader, most / 8);
    let ended = async {
        for one in &deaf {
            one.ended().await;
        }
    };
    tokio::select! {
        () = in_time(ended) => {}
        _ = asking => panic!("it leaves room to others"),
    }
}

#[tokio::test]
async fn who_does_not_go_on_is_ended_when_too_much_waits_and_the_one_with_the_most_first() {
    let all = Arc::<AllUnread>::default();
    let [less, lively, deaf] = [2, 4, 3].map(|parts| {
        let one = Unread::new(&all);
        one.waits_for(parts * (WAITING_BYTES_MAX / 8));
        one
    });
    let going_on = async {
        loop {
            lively.went_on(WAITING_BYTES_MAX / 256);
            // Whatever comes to wait is a reason to look.
            lively.waits_for(1);
            lively.waited_for(1);
            sleep(LOOK_EVERY / 10).await;
        }
    };
    tokio::select! {
        () = in_time(deaf.ended()) => {}
        () = going_on => {}
    }
    assert!(lively.ended().now_or_never().is_none(), "it goes on");
    assert!(less.ended().now_or_never().is_none(), "there is room again");
}

#[test]
fn who_has_the_most_is_ended_at_once_when_far_too_much_waits() {
    let all = Arc::<AllUnread>::default();
    let [less, most] = [1, 2].map(|parts| {
        let one = Unread::new(&all);
        one.waits_for(parts * (WAITING_BYTES_CEILING / 3));
        one
    });
    less.waits_for(8);
    let is_ended = |one: &Unread| one.ended().now_or_never().is_some();
    assert!(is_ended(&most));
    less.waits_for(8);
    assert!(
        !is_ended(&less),
        "what waits for the other is as good as free"
    );
    let third = Unread::new(&all);
    third.waits_for(WAITING_BYTES_CEILING / 4 * 3);
    assert!(is_ended(&third), "there is too much without the other, too");
}

#[test]
fn who_does_not_go_on_is_ended_before_one_that_has_somewhat_more() {
    let all = Arc::<AllUnread>::default();
    let [still, more] = [2, 3].map(|parts| {
        let one = Unread::new(&all);
        one.waits_for(parts * (WAITING_BYTES_CEILING / 5));
        one
    });
    still.is_still();
    more.waits_for(8);
    let is_ended = |one: &Unread| one.ended().now_or_never().is_some();
    assert!(is_ended(&still) && !is_ended(&more));
}

#[test]
fn who_has_read_everything_has_its_time_again() {
    let one = Unread::new(&Arc::default());
    one.waits_for(1);
    assert!((1..LOOKS).all(|_| !one.is_still()));
    one.waited_for(1);
    one.waits_for(1);
    assert!((1..LOOKS).all(|_| !one.is_still()));
    assert!(one.is_still());
}

#[test]
fn who_has_the_most_calls_is_ended_when_there_are_too_many() {
    let all = Arc::<AllUnread>::default();
    let is_ended = |one: &Unread| one.ended().now_or_never().is_some();
    let [few, most, more] = [10, ALL_CALLS_MAX / 2, ALL_CALLS_MAX / 4].map(|count| {
        let one = Unread::new(&all);
        one.has_calls(count);
        one
    });
    few.has_calls(20);
    assert!(!is_ended(&most));
    few.has_calls(ALL_CALLS_MAX / 4 + 1);
    assert!(is_ended(&most));
    assert!(!is_ended(&few) && !is_ended(&more));
    drop(most);
    few.has_calls(10);
    more.has_calls(ALL_CALLS_MAX - 10);
    assert!(!is_ended(&few) && !is_ended(&more), "there is room again");
    drop((few, more));
    assert_eq!(all.calls.load(Ordering::Relaxed), 0);
}
