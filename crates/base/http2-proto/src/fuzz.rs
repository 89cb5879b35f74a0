//! Fuzz targets for HPACK and for whole connections, run by `fuzz/`.
//!
//! Each target checks invariants and panics if one is violated. This module is not in release
//! builds.

use std::task::{Context, Poll, Waker};
use std::time::Instant;

use http::{Method, StatusCode};

use crate::frame::{Frame, PREFACE};
use crate::hpack::{Decoder, Defect, Encoder, Kind};
use crate::{Config, Connection, Incoming, Reason, RequestLine, Stream, WindowBudget};

type FuzzFn = fn(&[u8]);

/// The fuzz targets, by name.
pub const TARGETS: &[(&str, FuzzFn)] = &[
    ("hpack", check_block),
    ("http2_server", check_server),
    ("http2_client", check_client),
];

/// Small, so that short inputs reach the limits.
pub(crate) const CONFIG: Config = Config {
    streams_max: 4,
    stream_window: 65_535,
    stream_window_max: 1 << 20,
    connection_window: 65_535,
    head_bytes_max: 200,
    floods: crate::FloodLimits::PROXY,
};

/// More than a connection's initial window when it is sent on two streams.
static BODY: [u8; 40_000] = [0; _];

type Fields = Vec<(Vec<u8>, Vec<u8>)>;

pub(crate) fn decode(decoder: &mut Decoder, mut block: &[u8]) -> Option<Fields> {
    let mut fields = Vec::new();
    decoder.start_block(&mut block)?;
    while !block.is_empty() {
        let mut line = Vec::new();
        let field = decoder.field(&mut block, &mut line)?;
        if field.kind != Kind::Invalid && field.defect != Some(Defect::InvalidValue) {
            fields.push((
                line[..field.name_len()].to_vec(),
                field.value(&line).to_vec(),
            ));
        }
    }
    Some(fields)
}

/// The fields of a block survive being encoded and decoded again, also from the dynamic table.
fn check_block(block: &[u8]) {
    let Some(mut fields) = decode(&mut Decoder::default(), block) else {
        return;
    };
    fields.retain(|(name, _)| !name.starts_with(b":"));
    let (mut encoder, mut decoder) = (Encoder::default(), Decoder::default());
    for _ in 0..3 {
        let mut block = Vec::new();
        let mut out = encoder.start_block(&mut block);
        for (name, value) in &fields {
            out.add(str::from_utf8(name).expect("a name is ASCII"), value);
        }
        assert_eq!(decode(&mut decoder, &block).as_ref(), Some(&fields));
    }
}

/// A server survives any frames, and what it accepts does not depend on how they are split.
pub(crate) fn check_server(frames: &[u8]) {
    let input = [PREFACE, frames].concat();
    let now = Instant::now();
    let output = |piece| {
        let connection = Connection::server(CONFIG);
        for input in input.chunks(piece) {
            connection.receive(input, || now);
        }
        (take_output(&connection), connection.error())
    };
    assert_eq!(output(usize::MAX), output(7));

    let connection = Connection::server(CONFIG);
    let budget = WindowBudget::new(1 << 20);
    connection.grow_windows(budget.clone(), now);
    let (mut streams, mut output) = (Vec::new(), Vec::new());
    for input in input.chunks(23) {
        connection.receive(input, || now);
        while let Some(incoming) = connection.accept() {
            if let Incoming::Request(_, stream) = incoming {
                let _ = stream.send_response(StatusCode::OK, false, |_| ());
                streams.push(stream);
            }
        }
        act(&mut streams, input[0]);
        output.extend(take_output(&connection));
    }
    check_end(&connection, streams, &output);
    assert_eq!(budget.used(), 0);
}

/// A client with several requests in flight survives any frames.
pub(crate) fn check_client(frames: &[u8]) {
    let (connection, client) = Connection::client(CONFIG);
    let open = |(method, end_stream): (Method, bool)| {
        let line = RequestLine {
            method: &method,
            scheme: "http",
            authority: "a",
            path: "/",
            protocol: None,
        };
        client.send_request(line, end_stream, |_| ())
    };
    let requests = [
        (Method::GET, true),
        (Method::POST, false),
        (Method::HEAD, true),
        (Method::CONNECT, false),
    ];
    let mut streams: Vec<_> = requests.into_iter().flat_map(open).collect();
    let mut output = Vec::new();
    for input in frames.chunks(23) {
        connection.receive(input, Instant::now);
        act(&mut streams, input[0]);
        output.extend(take_output(&connection));
    }
    check_end(
        &connection,
        streams,
        output.get(PREFACE.len()..).unwrap_or_default(),
    );
}

/// Does to one stream what a proxy might. `choice` selects the stream and the action.
fn act(streams: &mut Vec<Stream>, choice: u8) {
    let cx = &Context::from_waker(Waker::noop());
    let Some(at) = usize::from(choice >> 3).checked_rem(streams.len()) else {
        return;
    };
    let stream = &streams[at];
    match choice & 7 {
        0 | 1 => drop(stream.poll_send(cx, &BODY, choice & 1 == 1)),
        2 => drop(stream.finish(None)),
        3 => stream.reset(Reason::CANCEL),
        4 => drop(streams.remove(at)),
        5 => drop(stream.poll_response(cx)),
        _ => {
            while let Poll::Ready(Ok(Some(data))) = stream.try_data() {
                stream.release(data.len());
            }
        }
    }
}

/// The output consists of whole frames, and after the close nothing is left open or waiting.
fn check_end(connection: &Connection, streams: Vec<Stream>, mut output: &[u8]) {
    while !output.is_empty() {
        assert!(matches!(Frame::take(&mut output), Ok(Some(_))));
    }
    connection.abort();
    assert!(!connection.has_streams());
    for stream in streams {
        assert!(stream.try_data().is_ready());
    }
}

pub(crate) fn take_output(connection: &Connection) -> Vec<u8> {
    let mut output = Vec::new();
    let written = connection.poll_write(|bytes| {
        output.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    });
    assert!(matches!(written, Poll::Ready(Ok(()))));
    output
}

#[test]
fn replays_the_fuzz_corpus() {
    testkit::replay_seeds(TARGETS);
}
