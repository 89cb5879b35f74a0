//! Windows on a link with simulated time: how fast they grow, and what stalled readers can hold.

use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::WindowBudget;

const MIB: usize = 1 << 20;
const INITIAL: usize = CONFIG.stream_window as usize;
const LONG: Duration = Duration::from_millis(100);
const SHORT: Duration = Duration::from_micros(50);
static ZEROS: [u8; 1 << 16] = [0; _];

struct Upload {
    from: Stream,
    to: Stream,
    /// The most that is sent in one round trip.
    rate: usize,
    is_stalled: bool,
}

/// Uploads to a server whose windows grow.
struct Link {
    pair: Pair,
    budget: WindowBudget,
    now: Instant,
    round_trip: Duration,
    uploads: Vec<Upload>,
}

impl Link {
    fn new(round_trip: Duration, budget: usize) -> Self {
        let ((near, client), far) = (Connection::client(CONFIG), Connection::server(CONFIG));
        let (budget, now) = (WindowBudget::new(budget), Instant::now());
        far.grow_windows(budget.clone(), now);
        let mut link = Self {
            pair: Pair { client, near, far },
            budget,
            now,
            round_trip,
            uploads: Vec::new(),
        };
        link.round();
        link
    }

    fn open(&mut self, length: Option<usize>) -> &mut Upload {
        let from = self.pair.client.send_request(POST, false, |out| {
            if let Some(length) = length {
                out.add("content-length", length.to_string().as_bytes());
            }
        });
        self.deliver();
        let Some(Incoming::Request(_, to)) = self.pair.far.accept() else {
            panic!("no request has arrived");
        };
        self.uploads.push(Upload {
            from: from.unwrap(),
            to,
            rate: usize::MAX,
            is_stalled: false,
        });
        self.uploads.last_mut().unwrap()
    }

    fn deliver(&self) {
        self.pair
            .far
            .receive(&take_output(&self.pair.near), || self.now);
    }

    /// Runs one round trip, and returns the number of bytes that were read.
    fn round(&mut self) -> usize {
        self.pair
            .near
            .receive(&take_output(&self.pair.far), || self.now);
        // Real round trips are never exactly equal.
        self.round_trip += Duration::from_nanos(1);
        self.now += self.round_trip;
        self.deliver();
        let mut total = 0;
        for upload in &self.uploads {
            let mut rest = upload.rate;
            while let sent @ 1.. = send(&upload.from, &ZEROS[..rest.min(ZEROS.len())], false) {
                rest -= sent;
                self.deliver();
            }
            while !upload.is_stalled
                && let Poll::Ready(Ok(Some(data))) = upload.to.try_data()
            {
                upload.to.release(data.len());
                total += data.len();
            }
        }
        assert_eq!(self.pair.far.error(), None);
        total
    }

    /// Returns the bytes of the last round.
    fn rounds(&mut self, count: usize) -> usize {
        (0..count).fold(0, |_, _| self.round())
    }
}

#[test]
fn a_window_reaches_its_maximum_in_one_round_trip_or_two_without_a_length() {
    for (length, rounds) in [(Some(1000 * MIB), 1), (None, 2)] {
        let mut link = Link::new(LONG, 128 * MIB);
        link.open(length);
        assert!((14 * MIB..=16 * MIB).contains(&link.rounds(rounds + 1)));
    }
}

#[test]
fn a_window_grows_only_once_its_link_becomes_long() {
    let mut link = Link::new(SHORT, 128 * MIB);
    link.open(None);
    link.rounds(20);
    assert_eq!(link.budget.used(), 0);
    link.round_trip = LONG;
    assert!(link.rounds(14) > 10 * MIB);
}

#[test]
fn a_window_shrinks_when_its_stream_slows_down() {
    let mut link = Link::new(LONG, 16 * MIB);
    link.open(None);
    link.rounds(3);
    assert_eq!(link.budget.used(), 4 * MIB);
    link.uploads[0].rate = 100_000;
    assert_eq!(link.rounds(80), 100_000);
    assert!(link.budget.used() < MIB, "{}", link.budget.used());
}

#[test]
fn stalled_streams_do_not_grow_and_leave_the_connections_window_to_others() {
    let mut link = Link::new(LONG, 128 * MIB);
    (0..9).for_each(|_| link.open(None).is_stalled = true);
    link.rounds(20);
    assert!(link.budget.used() < 9 * INITIAL);
    link.open(None);
    assert!(link.rounds(3) > MIB);
}

#[test]
fn a_request_on_a_long_link_gets_its_window_in_advance_while_the_budget_is_unused() {
    for (round_trip, grown) in [(LONG, 2), (SHORT, 0)] {
        let (connection, client) = Connection::client(CONFIG);
        let (server, budget, now) = (
            Connection::server(CONFIG),
            WindowBudget::new(128 * MIB),
            Instant::now(),
        );
        connection.grow_windows(budget.clone(), now);
        deliver(&connection, &server, usize::MAX);
        connection.receive(&take_output(&server), || now + round_trip);
        let requests = [(); 5].map(|()| client.send_request(POST, true, |_| ()).unwrap());
        assert_eq!(budget.used(), grown * (16 * MIB - INITIAL));
        drop(requests);
        assert_eq!(budget.used(), 0);
    }
}

proptest! {
    #![proptest_config(seeded(32))]

    #[test]
    fn stalled_readers_hold_at_most_the_budget_and_return_all_of_it(events in vec((0..4, 0_usize..10), 0..40)) {
        let mut link = Link::new(LONG, 2 * MIB);
        for (event, at) in events {
            match (event, at.checked_rem(link.uploads.len())) {
                (0, Some(at)) => link.uploads[at].is_stalled ^= true,
                (1, Some(at)) => _ = link.uploads.remove(at),
                _ if link.uploads.len() < 10 => _ = link.open((event == 2).then_some(1000 * MIB)),
                _ => {}
            }
            link.round();
        }
        link.uploads.iter_mut().for_each(|upload| upload.is_stalled = true);
        link.rounds(10);
        let mut held = Vec::new();
        link.uploads.iter().for_each(|upload| _ = read(&upload.to, &mut held));
        prop_assert!(held.len() <= 2 * MIB + link.uploads.len() * INITIAL);
        link.uploads.clear();
        prop_assert_eq!(link.budget.used(), 0);
    }
}
