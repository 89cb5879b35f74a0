//! Tests that a stalled reader's frames do not stay in `h2`'s queue.

use std::future::poll_fn;

use http::Request;
use tokio::io::{AsyncWriteExt as _, duplex};

use super::*;
use crate::protocol::http2::frames::{DATA, END_HEADERS, END_STREAM, HEADERS, encode};
use crate::protocol::http2::{DATA_FRAME_BUDGET, Guarded, Role};

const FRAMES: usize = 60_000;
const SETTINGS: u8 = 4;
/// `:status: 103` and `:status: 200` in HPACK.
const EARLY_HINTS: &[u8] = b"\x08\x03103";
const OK: &[u8] = b"\x88";

#[tokio::test]
async fn short_frames_for_a_stalled_reader_end_up_in_one_buffer() {
    let (near, mut far) = duplex(1 << 20);
    let guard = Guard::new(Role::Client, 1000);
    let mut builder = h2::client::Builder::new();
    builder.data_frame_budget(DATA_FRAME_BUDGET);
    let handshake = builder.handshake::<_, Bytes>(Guarded::new(near, guard.clone()));
    let (mut send, mut connection) = handshake.await.unwrap();
    let (future, _) = send.send_request(Request::new(()), true).unwrap();
    let response = PendingResponse::new(guard.clone(), future);
    let mut drive = async || {
        let poll = |cx: &mut Context<'_>| {
            guard.resume();
            assert!(Pin::new(&mut connection).poll(cx).is_pending());
            Poll::Ready(())
        };
        poll_fn(poll).await;
        tokio::task::yield_now().await;
    };
    drive().await;

    let hints = encode(HEADERS, END_HEADERS, 1, EARLY_HINTS);
    let first = [encode(SETTINGS, 0, 0, &[]), hints.clone()];
    far.write_all(&first.concat()).await.unwrap();
    drive().await;
    let interim = poll_fn(|cx| response.poll_next(cx)).await.unwrap();
    assert_eq!(interim.status(), 103);

    // The reader stalls while it forwards that response.
    let sent: Vec<u8> = (0..FRAMES).map(|at| (at % 251) as u8).collect();
    let mut rest = [hints.repeat(1000), encode(HEADERS, END_HEADERS, 1, OK)].concat();
    rest.extend(sent.iter().flat_map(|byte| encode(DATA, 0, 1, &[*byte])));
    rest.extend(encode(DATA, END_STREAM, 1, &[]));
    far.write_all(&rest).await.unwrap();
    let mut received = 0;
    while received < FRAMES {
        drive().await;
        if let Some((_, body)) = guard.inbox.bodies.borrow_mut().iter_mut().next() {
            received = body.stream.flow_control().used_capacity();
            let queued_frames = received - body.backlog.len();
            assert!(queued_frames < FRAMES / 10, "{queued_frames}");
        }
    }
    drive().await;

    let last = poll_fn(|cx| response.poll_next(cx)).await.unwrap();
    assert_eq!(last.status(), 200);
    let (body, mut read) = (last.into_body().unwrap(), Vec::new());
    while let Some(data) = poll_fn(|cx| body.poll_data(cx)).await {
        read.extend(data.unwrap());
    }
    assert!(read == sent);
    assert!(body.is_end_stream());
}
