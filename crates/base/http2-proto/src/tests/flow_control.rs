//! Bodies arrive whole and in turn, and a stalled stream holds no more than its window.

use http::StatusCode;
use http_head::HeaderList;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::{Reason, StreamError};

/// One direction of a stream.
struct Transfer {
    from: Stream,
    to: Stream,
    body: Vec<u8>,
    trailers: Option<HeaderList>,
    sent: usize,
    is_sent: bool,
    received: Vec<u8>,
}

impl Transfer {
    fn new(from: Stream, to: Stream, length: usize) -> Self {
        let trailers = HeaderList::from_iter([("length", http::HeaderValue::from(length))]);
        Self {
            from,
            to,
            body: (0..length).map(|at| (at % 251) as u8).collect(),
            trailers: length.is_multiple_of(2).then_some(trailers),
            sent: 0,
            is_sent: false,
            received: Vec::new(),
        }
    }

    fn write(&mut self, limit: usize) {
        let rest = &self.body[self.sent..];
        if !rest.is_empty() {
            self.sent += send(&self.from, &rest[..rest.len().min(limit)], false);
        } else if !std::mem::replace(&mut self.is_sent, true) {
            self.from.finish(self.trailers.clone()).unwrap();
        }
    }
}

proptest! {
    #![proptest_config(seeded(48))]

    #[test]
    fn bodies_arrive_whole_in_any_order_of_events(
        lengths in vec((0_usize..200_000, 0_usize..200_000), 1..5),
        events in vec((0..4, 0_usize..8, 1_usize..100_000, 0_usize..16), 0..200),
    ) {
        let pair = Pair::new();
        let mut transfers = Vec::new();
        for (up, down) in lengths {
            let (request, accepted) = pair.open();
            accepted.send_response(StatusCode::OK, false, |_| ()).unwrap();
            transfers.push(Transfer::new(request.clone(), accepted.clone(), up));
            transfers.push(Transfer::new(accepted, request, down));
        }
        for (event, at, size, shift) in events {
            let (at, size) = (at % transfers.len(), 1_usize + (size >> shift));
            let transfer = &mut transfers[at];
            match event {
                0 => transfer.write(size),
                1 => _ = read(&transfer.to, &mut transfer.received),
                2 => _ = deliver(&pair.near, &pair.far, size),
                _ => _ = deliver(&pair.far, &pair.near, size),
            }
        }
        for _ in 0..20 {
            for transfer in &mut transfers {
                transfer.write(usize::MAX);
                read(&transfer.to, &mut transfer.received);
            }
            pair.settle();
        }
        for mut transfer in transfers {
            prop_assert!(read(&transfer.to, &mut transfer.received));
            prop_assert!(transfer.received == transfer.body);
            prop_assert_eq!(transfer.to.take_trailers(), transfer.trailers);
        }
        prop_assert!(!pair.near.has_streams() && !pair.far.has_streams());
    }
}

#[test]
fn a_stalled_reader_holds_its_window_in_few_pieces_and_blocks_no_other() {
    let pair = Pair::new();
    let ((stalled, unread), (other, reader)) = (pair.open(), pair.open());
    let mut total = 0;
    while send(&stalled, b"x", false) == 1 {
        total += 1;
        pair.settle();
    }
    assert_eq!(total, CONFIG.stream_window);
    let mut body = Vec::new();
    for _ in 0..100 {
        assert_eq!(send(&other, &[0; 10_000], false), 10_000);
        pair.settle();
        read(&reader, &mut body);
    }
    assert_eq!(body.len(), 1_000_000);
    assert_eq!(
        (0..).take_while(|_| unread.try_data().is_ready()).count(),
        2
    );
}

#[test]
fn consumed_bytes_are_returned_when_stalled_streams_take_the_rest_of_the_window() {
    let pair = Pair::new();
    let (healthy, reader) = pair.open();
    assert_eq!(send(&healthy, &[0; 20_000], false), 20_000);
    pair.settle();
    read(&reader, &mut Vec::new());
    let mut rest = CONFIG.connection_window as usize - 20_000;
    let mut stalled = Vec::new();
    while rest > 0 {
        let (request, unread) = pair.open();
        rest -= send(&request, &vec![0; rest.min(30_000)], false);
        pair.settle();
        stalled.push((request, unread));
    }
    assert_eq!(send(&healthy, &[0; 20_000], false), 20_000);
    pair.settle();
    let mut body = Vec::new();
    read(&reader, &mut body);
    assert_eq!(body.len(), 20_000);
}

#[test]
fn unread_data_of_dropped_streams_returns_to_the_connections_window() {
    let pair = Pair::new();
    for _ in 0..20 {
        let (request, accepted) = pair.open();
        assert_eq!(send(&request, &[0; 30_000], false), 30_000);
        pair.settle();
        assert!(accepted.try_data().is_ready());
        // This part is in flight when the stream is reset.
        assert_eq!(send(&request, &[0; 30_000], false), 30_000);
    }
}

#[test]
fn streams_take_turns_on_a_slow_connection() {
    let pair = Pair::new();
    let streams = [pair.open(), pair.open(), pair.open()];
    let mut bodies = [Vec::new(), Vec::new(), Vec::new()];
    for _ in 0..300 {
        for ((request, accepted), body) in streams.iter().zip(&mut bodies) {
            send(request, &[0; 100_000], false);
            read(accepted, body);
        }
        deliver(&pair.near, &pair.far, 10_000);
        deliver(&pair.far, &pair.near, usize::MAX);
    }
    assert!(bodies.iter().all(|body| body.len() > 900_000));
}

#[test]
fn a_finished_response_is_delivered_after_its_handle_is_dropped() {
    let pair = Pair::new();
    let (request, accepted) = pair.open();
    accepted
        .send_response(StatusCode::OK, false, |_| ())
        .unwrap();
    assert_eq!(send(&accepted, &[0; 60_000], false), 60_000);
    assert_eq!(send(&accepted, &[0; 10_000], true), 10_000);
    drop(accepted);
    assert!(pair.far.has_streams());
    pair.settle();
    let mut body = Vec::new();
    assert!(read(&request, &mut body));
    assert_eq!(body.len(), 70_000);
    assert_eq!(request.error(), Some(StreamError::Reset(Reason::NO_ERROR)));
    assert!(!pair.far.has_streams());
}
