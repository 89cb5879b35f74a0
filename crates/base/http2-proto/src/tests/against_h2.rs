//! Fields pass unchanged between this crate and `h2`, an independent implementation that uses the
//! Huffman code and the dynamic table for nearly every field.

use std::future::poll_fn;
use std::pin::Pin;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf, duplex};

use super::*;

/// Responds to each request with its own fields.
async fn echo(mut socket: DuplexStream) {
    let (server, mut buffer) = (Connection::server(CONFIG), [0; 1000]);
    poll_fn(|cx| {
        let mut socket = Pin::new(&mut socket);
        let mut input = ReadBuf::new(&mut buffer);
        while socket.as_mut().poll_read(cx, &mut input).is_ready() && !input.filled().is_empty() {
            server.receive(input.filled(), Instant::now);
            input.clear();
        }
        while let Some(Incoming::Request(request, stream)) = server.accept() {
            let sent = stream.send_response(StatusCode::OK, true, |out| {
                // The first is `:authority`.
                out.forward_all(request.headers.iter().skip(1))
            });
            sent.unwrap();
        }
        assert_eq!(server.error(), None);
        let _ = server.poll_write(|bytes| socket.as_mut().poll_write(cx, bytes));
        Poll::Pending
    })
    .await
}

fn assert_echoed(requests: Vec<HeaderMap>, table_bytes: u32) {
    let (near, far) = duplex(1 << 20);
    let client = async {
        let mut builder = h2::client::Builder::new();
        let handshake = builder
            .header_table_size(table_bytes)
            .handshake::<_, &[u8]>(near);
        let (mut send, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        for fields in requests {
            let mut request = http::Request::get("http://a/").body(()).unwrap();
            *request.headers_mut() = fields.clone();
            let (response, _) = send.send_request(request, true).unwrap();
            assert_eq!(*response.await.unwrap().headers(), fields);
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(async {
        tokio::select! {
            () = client => {}
            () = echo(far) => {}
        }
    });
}

#[test]
fn every_byte_and_a_head_of_several_frames() {
    let bytes: Vec<u8> = (b'!'..=u8::MAX).filter(|byte| *byte != 0x7f).collect();
    let value = HeaderValue::from_bytes(&[b"a \t", &bytes.repeat(150)[..]].concat()).unwrap();
    assert_echoed(
        vec![HeaderMap::from_iter([(http::header::ETAG, value)])],
        4096,
    );
}

#[test]
fn every_regular_name_of_the_static_table() {
    let mut names = Vec::new();
    for index in 15..=61 {
        let fields = crate::fuzz::decode(&mut Default::default(), &[0x80 | index]);
        names.push(HeaderName::from_bytes(&fields.unwrap()[0].0).unwrap());
    }
    names.retain(|name| name != "transfer-encoding");
    let fields = names.into_iter().zip(0..);
    let fields = fields.map(|(name, at)| match name.as_str() {
        "content-length" => (name, 0.into()),
        _ => (name, HeaderValue::from(at)),
    });
    assert_echoed(vec![fields.collect()], 4096);
}

fn any_fields() -> impl Strategy<Value = HeaderMap> {
    let name =
        select(&["a", "x-b", "accept", "cookie", "via"][..]).prop_map(HeaderName::from_static);
    let value =
        "[ab]{0,2}|[!-~]{0,40}|c{700}".prop_map(|text| HeaderValue::try_from(text).unwrap());
    vec((name, value), 0..10).prop_map(HeaderMap::from_iter)
}

proptest! {
    #![proptest_config(seeded(48))]

    #[test]
    fn any_sequence_of_heads(requests in vec(any_fields(), 1..20), table_bytes in select(&[0, 200, 4096, 65_536][..])) {
        assert_echoed(requests, table_bytes);
    }
}
