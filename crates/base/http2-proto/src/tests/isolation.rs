//! Whatever one request or response contains, the other streams of its connection are unaffected.

use http::StatusCode;
use http_head::HeaderList;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::frames::receive;
use super::*;
use crate::frame::{CONTINUATION, DATA, END_HEADERS, END_STREAM, FRAME_BYTES_MAX, HEADERS};

/// `POST http:///`, and `200`.
const HEADS: [&[u8]; 2] = [b"\x83\x86\x84", b"\x88"];
const NAMES: [&str; 12] = [
    "a",
    "Upper",
    "",
    "a b",
    "a\"",
    ":other",
    ":status",
    ":method",
    "content-length",
    "connection",
    "te",
    "cookie",
];
const VALUES: [&str; 9] = ["", "0", "7", "-1", "103", " a", "a\x01", "a\r\nb", "\0"];

type Fields = Vec<(Vec<u8>, Vec<u8>)>;

/// What follows the head of a message.
#[derive(Debug, Clone)]
enum Part {
    Fields(Fields),
    Data(usize),
}

/// Literals that enter the dynamic table.
fn encode(fields: &Fields) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in fields {
        block.push(0x40);
        for text in [name, value] {
            block.push(text.len().min(127) as u8);
            if let Some(rest) = text.len().checked_sub(127) {
                block.extend([
                    rest as u8 | 0x80,
                    (rest >> 7) as u8 | 0x80,
                    (rest >> 14) as u8,
                ]);
            }
            block.extend(text);
        }
    }
    block
}

fn receive_block(to: &Connection, id: u32, block: &[u8], end_stream: bool) {
    receive(to, HEADERS, end_stream.into(), id, &[]);
    for piece in block.chunks(FRAME_BYTES_MAX) {
        receive(to, CONTINUATION, 0, id, piece);
    }
    receive(to, CONTINUATION, END_HEADERS, id, &[]);
}

fn any_fields(huge: usize) -> impl Strategy<Value = Fields> {
    let text = |known: &'static [&'static str]| {
        prop_oneof![
            20 => select(known).prop_map(Vec::from),
            4 => vec(any::<u8>(), 0..20),
            1 => (0..huge).prop_map(|size| vec![b'x'; size]),
        ]
    };
    vec((text(&NAMES), text(&VALUES)), 0..4)
}

fn any_message(huge: usize) -> impl Strategy<Value = (Fields, Vec<(Part, bool)>)> {
    let part = prop_oneof![
        any_fields(huge).prop_map(Part::Fields),
        (0..9_usize).prop_map(Part::Data)
    ];
    (any_fields(huge), vec((part, any::<bool>()), 0..4))
}

/// Sends a message on stream 3, in the middle of the body on stream 1, which `other` reads.
fn assert_isolated(
    to: &Connection,
    other: &Stream,
    head: &[u8],
    message: (Fields, Vec<(Part, bool)>),
) {
    let (mut fields, parts) = message;
    fields.insert(0, ("marker".into(), "kept".into()));
    receive(to, DATA, 0, 1, b"before ");
    receive_block(to, 3, &[head, &encode(&fields)].concat(), parts.is_empty());
    for (part, end_stream) in parts {
        match part {
            Part::Data(size) => receive(to, DATA, end_stream.into(), 3, &vec![0; size]),
            Part::Fields(more) => {
                receive_block(to, 3, &encode(&more), end_stream);
                fields.extend(more);
            }
        }
    }
    receive(to, DATA, 0, 1, b"after");
    // The marker has this index only if every invalid field took its place in the table.
    let size: usize = fields
        .iter()
        .map(|(name, value)| name.len() + value.len() + 32)
        .sum();
    let marker = match size {
        ..=4096 => vec![0x80 | (61 + fields.len() as u8)],
        _ => encode(&fields[..1].to_vec()),
    };
    receive_block(to, 1, &marker, true);
    assert_eq!((to.error(), other.error()), (None, None));
    let mut body = Vec::new();
    assert!(read(other, &mut body));
    assert_eq!(body, b"before after");
    let expected = HeaderList::from_iter([("marker", "kept")]);
    assert_eq!(other.take_trailers(), Some(expected));
}

proptest! {
    #![proptest_config(seeded(512))]

    /// Up to the size at which a header block counts as a flood.
    #[test]
    fn any_request_fails_only_its_own_stream(message in any_message(90_000)) {
        let pair = Pair::new();
        let (_request, other) = pair.open();
        assert_isolated(&pair.far, &other, HEADS[0], message);
    }

    #[test]
    fn any_response_fails_only_its_own_stream(message in any_message(1_000_000)) {
        let pair = Pair::new();
        let ((other, accepted), _culprit) = (pair.open(), pair.open());
        accepted.send_response(StatusCode::OK, false, |_| ()).unwrap();
        pair.settle();
        assert_isolated(&pair.near, &other, HEADS[1], message);
    }
}

#[test]
fn no_number_of_bad_responses_or_empty_frames_ends_a_clients_connection() {
    let pair = Pair::new();
    let (other, _accepted) = pair.open();
    for id in (3..20_000).step_by(2) {
        let request = pair.client.send_request(POST, true, |_| ()).unwrap();
        receive(
            &pair.near,
            HEADERS,
            END_HEADERS,
            id,
            b"\x88\x00\x01a\x01\x01",
        );
        (0..3).for_each(|_| receive(&pair.near, DATA, 0, id, &[]));
        assert!(request.error().is_some());
    }
    receive(&pair.near, HEADERS, END_HEADERS | END_STREAM, 1, HEADS[1]);
    assert!(matches!(other.poll_response(&cx()), Poll::Ready(Ok(_))));
    assert!(!pair.client.has_failed());
}
