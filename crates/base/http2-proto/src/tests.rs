//! Tests of whole connections. `proxy-server` tests protocol errors and floods through a proxy.

mod against_h2;
mod flow_control;
mod frames;
mod growth;
mod isolation;

use std::task::{Context, Poll, Waker};
use std::time::Instant;

use http::Method;
use proptest::test_runner::{Config as ProptestConfig, RngSeed};

use crate::fuzz::take_output;
use crate::{Client, Config, Connection, Incoming, RequestLine, Stream};

const CONFIG: Config = Config {
    streams_max: 10,
    stream_window: 70_000,
    stream_window_max: 16 << 20,
    connection_window: 200_000,
    head_bytes_max: 60_000,
    floods: crate::FloodLimits::PROXY,
};

const POST: RequestLine<'static> = RequestLine {
    method: &Method::POST,
    scheme: "http",
    authority: "a",
    path: "/",
    protocol: None,
};

pub(crate) fn seeded(cases: u32) -> ProptestConfig {
    ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::with_cases(cases)
    }
}

fn cx() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

/// Both sides of a connection.
struct Pair {
    client: Client,
    near: Connection,
    far: Connection,
}

impl Pair {
    fn new() -> Self {
        let (near, client) = Connection::client(CONFIG);
        let far = Connection::server(CONFIG);
        let pair = Self { client, near, far };
        pair.settle();
        pair
    }

    fn settle(&self) {
        settle(&self.near, &self.far);
    }

    /// The client's and the server's end of a new POST request.
    fn open(&self) -> (Stream, Stream) {
        let request = self.client.send_request(POST, false, |_| ()).unwrap();
        self.settle();
        let Some(Incoming::Request(_, accepted)) = self.far.accept() else {
            panic!("no request has arrived");
        };
        (request, accepted)
    }
}

/// Delivers frames until neither side has any.
fn settle(near: &Connection, far: &Connection) {
    while deliver(near, far, usize::MAX) + deliver(far, near, usize::MAX) > 0 {}
}

/// Delivers up to `limit` bytes, and returns their count.
fn deliver(from: &Connection, to: &Connection, limit: usize) -> usize {
    let mut total = 0;
    let _ = from.poll_write(|bytes| {
        let count = bytes.len().min(limit - total);
        if count == 0 {
            return Poll::Pending;
        }
        to.receive(&bytes[..count], Instant::now);
        total += count;
        Poll::Ready(Ok(count))
    });
    total
}

/// Appends the available data to `body`, and returns whether it has ended.
fn read(stream: &Stream, body: &mut Vec<u8>) -> bool {
    while let Poll::Ready(data) = stream.try_data() {
        let Some(data) = data.unwrap() else {
            return true;
        };
        stream.release(data.len());
        body.extend_from_slice(&data);
    }
    false
}

/// Sends as much as flow control allows, and returns that count.
fn send(stream: &Stream, data: &[u8], end_stream: bool) -> usize {
    match stream.poll_send(&cx(), data, end_stream) {
        Poll::Ready(sent) => sent.unwrap(),
        Poll::Pending => 0,
    }
}

#[test]
fn a_graceful_shutdown_serves_the_requests_in_flight() {
    let pair = Pair::new();
    pair.far.shut_down_gracefully();
    let (request, accepted) = pair.open();
    let late = pair.client.send_request(POST, true, |_| ());
    assert_eq!(late.err(), Some(crate::StreamError::NotProcessed));
    assert!(!pair.far.is_closed() && !pair.near.is_closed());
    request.finish(None).unwrap();
    accepted
        .send_response(http::StatusCode::OK, true, |_| ())
        .unwrap();
    pair.settle();
    assert!(matches!(request.poll_response(&cx()), Poll::Ready(Ok(_))));
    assert!(pair.far.is_closed() && pair.near.is_closed());
}

#[test]
fn a_client_connection_closes_after_its_handle_and_its_last_stream() {
    let pair = Pair::new();
    let (request, accepted) = pair.open();
    drop(pair.client);
    assert!(!pair.near.is_closed());
    drop(request);
    assert!(pair.near.is_closed());
    pair.far.receive(&take_output(&pair.near), Instant::now);
    let cancelled = crate::StreamError::Reset(crate::Reason::CANCEL);
    assert_eq!(accepted.error(), Some(cancelled));
    assert!(pair.far.is_closed());
}
