//! Floods of individually valid frames: whether the proxy tolerates them or closes the connection.

use super::cases::{GET, POST, begin, data, request};
use super::*;

fn many(name: &str, count: u32, frames: impl Fn(u32) -> Vec<u8>) -> Case {
    let frames: Vec<_> = (0..count).map(frames).collect();
    Case::new(name, &frames).ends(0).flood()
}

pub(super) fn all() -> Vec<Case> {
    let mut endless = vec![frame(HEADERS, END_STREAM, 1, &hpack::write(&GET))];
    endless.extend(vec![
        frame(CONTINUATION, 0, 1, &hpack::write(&[("a", "b")]));
        20_000
    ]);
    // Add one large header to the dynamic table, then reference it with one byte each time.
    let mut bomb = hpack::write(&GET);
    bomb.push(0x40);
    bomb.extend(&hpack::write(&[("bomb", &"x".repeat(4000))])[1..]);
    bomb.extend([0x80 | 62].repeat(1000));
    let mut empty = vec![begin(1, &POST)];
    empty.extend(vec![data(1, b""); 20_000]);
    vec![
        Case::new("20,000 CONTINUATION", &endless).flood(),
        Case::new(
            "4 MB of fields in 5 KB",
            &[frame(HEADERS, END_STREAM | END_HEADERS, 1, &bomb)],
        )
        .flood(),
        Case::new("20,000 empty DATA", &empty).ends(0).flood(),
        many("20,000 SETTINGS", 20_000, |_| frame(SETTINGS, 0, 0, &[])),
        many("20,000 PING", 20_000, |_| frame(PING, 0, 0, &[0; 8])),
        many("20,000 PRIORITY", 20_000, |_| {
            frame(PRIORITY, 0, 1, &[0, 0, 0, 3, 9])
        }),
        many("2,000 requests that are reset", 2000, |index| {
            let reset = frame(RST_STREAM, 0, 2 * index + 1, &[0, 0, 0, 8]);
            [request(2 * index + 1, &GET), reset].concat()
        }),
    ]
}
