//! Connections that get raw frames.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::frame::*;
use crate::fuzz::{check_client, check_server};
use crate::{Reason, StreamError};

/// `GET http:///`, and `200`.
const GET: &[u8] = b"\x82\x86\x84";
const OK: &[u8] = b"\x88";

fn encode(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&header(kind, flags, stream, payload.len())[..], payload].concat()
}

pub(super) fn receive(connection: &Connection, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    connection.receive(&encode(kind, flags, stream, payload), Instant::now);
}

#[test]
fn reading_pauses_while_acknowledgements_are_not_written() {
    let pair = Pair::new();
    for connection in [&pair.near, &pair.far] {
        let pings = (0..100_000).take_while(|_| {
            receive(connection, PING, 0, 0, &[0; 8]);
            connection.wants_input()
        });
        assert!((1000..10_000).contains(&pings.count()));
        take_output(connection);
        assert!(connection.wants_input());
    }
}

#[test]
fn a_client_whose_server_does_not_read_takes_no_more_requests() {
    let (pair, value) = (Pair::new(), vec![b'x'; 50_000]);
    let requests = (0..1000).take_while(|_| {
        pair.client
            .send_request(POST, true, |out| out.add("a", &value))
            .unwrap();
        pair.client.is_usable()
    });
    assert!((100..200).contains(&requests.count()));
    assert!(pair.near.wants_input());
}

#[test]
fn a_block_is_unfinished_from_its_first_frame_header_to_its_last_byte() {
    let server = Pair::new().far;
    for number in 0..2 {
        let stream = 2 * number + 1;
        let first = encode(HEADERS, END_STREAM, stream, &GET[..1]);
        let block = [first, encode(CONTINUATION, END_HEADERS, stream, &GET[1..])].concat();
        for (at, byte) in block.iter().enumerate() {
            server.receive(&[*byte], Instant::now);
            let is_within = (HEADER_BYTES..block.len()).contains(&(at + 1));
            assert_eq!(
                server.unfinished_block(),
                is_within.then_some(number.into())
            );
        }
    }
}

#[test]
fn a_smaller_initial_window_holds_data_back_until_it_is_made_up() {
    let pair = Pair::new();
    let (request, _accepted) = pair.open();
    assert_eq!(send(&request, &[0; 1000], false), 1000);
    receive(&pair.near, SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]);
    receive(&pair.near, WINDOW_UPDATE, 0, 1, &1000_u32.to_be_bytes());
    assert_eq!(send(&request, &[0; 1000], false), 0);
    receive(&pair.near, WINDOW_UPDATE, 0, 1, &7_u32.to_be_bytes());
    assert_eq!(send(&request, &[0; 1000], false), 7);
}

#[test]
fn data_beyond_the_window_resets_its_stream() {
    let pair = Pair::new();
    let (request, _accepted) = pair.open();
    (0..5).for_each(|_| receive(&pair.far, DATA, 0, 1, &[0; 16_000]));
    pair.settle();
    assert_eq!(
        request.error(),
        Some(StreamError::Reset(Reason::FLOW_CONTROL_ERROR))
    );
    assert!(!pair.far.is_closed());
}

#[test]
fn goaway_fails_only_the_streams_above_its_last_id() {
    let pair = Pair::new();
    let ((first, _accepted), (second, _ignored)) = (pair.open(), pair.open());
    receive(&pair.near, GOAWAY, 0, 0, &[0, 0, 0, 1, 0, 0, 0, 0]);
    assert_eq!(
        (first.error(), second.error()),
        (None, Some(StreamError::NotProcessed))
    );
    assert!(!pair.client.is_usable());
}

#[test]
fn a_flood_of_interim_responses_is_dropped() {
    let pair = Pair::new();
    let (request, _accepted) = pair.open();
    (0..20_000).for_each(|_| receive(&pair.near, HEADERS, END_HEADERS, 1, b"\x08\x03103"));
    receive(&pair.near, HEADERS, END_HEADERS, 1, OK);
    let is_interim = |_: &usize| match request.poll_response(&cx()) {
        Poll::Ready(Ok(response)) => response.status == 103,
        other => panic!("{other:?}"),
    };
    assert!((1000..10_000).contains(&(0..).take_while(is_interim).count()));
}

#[test]
fn a_flood_of_window_size_changes_ends_the_connection() {
    let (server, now) = (Pair::new().far, Instant::now());
    let changes = [1, 2].map(|size| encode(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, size]));
    server.receive(&changes.concat().repeat(600), || now);
    assert_eq!(server.error().unwrap().reason, Reason::ENHANCE_YOUR_CALM);
}

#[test]
fn nginx_gets_no_request_trailers() {
    for (frame_size, last_frame) in [(0xff, DATA), (0x7f, HEADERS)] {
        let (connection, client) = Connection::client(CONFIG);
        let settings = [
            [0, 3, 0, 0, 0, 128],
            [0, 4, 0, 1, 0, 0],
            [0, 5, 0, frame_size, 0xff, 0xff],
        ];
        receive(&connection, SETTINGS, 0, 0, settings.as_flattened());
        let request = client.send_request(POST, false, |_| ()).unwrap();
        take_output(&connection);
        let trailers = [(http::header::ETAG, "1")].into_iter().collect();
        request.finish(Some(trailers)).unwrap();
        assert_eq!(take_output(&connection)[3], last_frame);
    }
}

/// Frames that are mostly well-formed, so that a connection gets far.
fn any_frame() -> impl Strategy<Value = Vec<u8>> {
    let stream = || (0_u32..4).prop_map(|number| 2 * number + 1);
    let block = prop_oneof![Just(GET), Just(OK), Just(&b"\x00\x01a\x01b"[..])];
    prop_oneof![
        4 => (stream(), 0_u8..2, block).prop_map(|(id, end, block)| encode(HEADERS, END_HEADERS | end, id, block)),
        3 => (stream(), 0_u8..2, vec(any::<u8>(), 0..60)).prop_map(|(id, end, data)| encode(DATA, end, id, &data)),
        1 => stream().prop_map(|id| encode(RST_STREAM, 0, id, &[0; 4])),
        2 => (0_u32..2, 1_u32..70_000).prop_map(|(id, bytes)| encode(WINDOW_UPDATE, 0, id, &bytes.to_be_bytes())),
        4 => vec(any::<u8>(), 0..90).prop_map(|unknown| encode(0x20, 0, 0, &unknown)),
        1 => (0_u8..10, any::<u8>(), 0_u32..4, vec(0_u8..3, 0..9))
            .prop_map(|(kind, flags, id, payload)| encode(kind, flags, id, &payload)),
    ]
}

proptest! {
    #![proptest_config(seeded(256))]

    #[test]
    fn the_claims_of_the_fuzz_targets_hold_for_any_frames(frames in vec(any_frame(), 0..30)) {
        let start = [encode(SETTINGS, 0, 0, &[]), frames.concat()].concat();
        check_server(&start);
        check_client(&start);
    }
}
