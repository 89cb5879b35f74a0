//! Unary calls with well-formed and malformed message framing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{FutureExt, stream};
use http_body_util::{BodyExt, StreamBody};
use tonic::Code;

use super::*;
use crate::memory::budget::ConnectionBudget;
use crate::timeout::TIMEOUT_HEADER;

#[derive(Clone, PartialEq, Message)]
struct Text {
    #[prost(string, tag = "1")]
    text: String,
}

fn text(text: &str) -> Text {
    Text {
        text: text.to_owned(),
    }
}

fn framed_bytes(flag: u8, message: &Text) -> Vec<u8> {
    let length = u32::try_from(message.encoded_len()).unwrap();
    let mut bytes = vec![flag];
    bytes.extend(length.to_be_bytes());
    bytes.extend(message.encode_to_vec());
    bytes
}

/// A call whose body arrives in these chunks.
fn call(chunks: Vec<Vec<u8>>) -> Call {
    let frames = chunks.into_iter().map(|chunk| {
        let frame = Frame::data(Bytes::from(chunk));
        Ok::<_, Status>(frame)
    });
    http::Request::new(Body::new(StreamBody::new(stream::iter(frames))))
}

/// Sends `call` to an echo method and returns the result.
async fn echo(call: Call, limits: MessageLimits) -> Result<Text, Status> {
    let echo = |request: Request<Text>| async { Ok(Response::new(request.into_inner())) };
    decode_response(unary(call, limits, echo)).await
}

async fn decode_response(responding: Answering) -> Result<Text, Status> {
    let (head, body) = responding.await.into_parts();
    assert_eq!(head.headers["content-type"], "application/grpc");
    if let Some(status) = Status::from_header_map(&head.headers) {
        return Err(status);
    }
    let body = body.collect().await.unwrap();
    assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
    let bytes = body.to_bytes();
    let length = u32::from_be_bytes(bytes[1..PREFIX_BYTES].try_into().unwrap());
    assert_eq!(bytes.len(), PREFIX_BYTES + length as usize);
    Ok(Text::decode(&bytes[PREFIX_BYTES..]).unwrap())
}

#[tokio::test]
async fn reads_a_message_split_at_any_offset() {
    let message = text("0123456789");
    let bytes = framed_bytes(0, &message);
    for at in 0..=bytes.len() {
        for then in at..=bytes.len() {
            let chunks = vec![
                bytes[..at].to_vec(),
                bytes[at..then].to_vec(),
                bytes[then..].to_vec(),
            ];
            let response = echo(call(chunks), MessageLimits::default()).await;
            assert_eq!(response.unwrap(), message, "split at {at} and {then}");
        }
    }
}

#[tokio::test]
async fn rejects_malformed_messages_with_a_reason() {
    let complete = framed_bytes(0, &text("abc"));
    let truncated = complete[..complete.len() - 1].to_vec();
    let twice = [complete.clone(), complete.clone()];
    let cases = [
        (vec![], Code::Internal, "Missing request message."),
        (vec![vec![0, 0]], Code::Internal, "Unexpected EOF"),
        (vec![truncated], Code::Internal, "Unexpected EOF"),
        (twice.to_vec(), Code::Internal, "more than one message"),
        (
            vec![twice.concat()],
            Code::Internal,
            "more than one message",
        ),
        (
            vec![framed_bytes(1, &text("abc"))],
            Code::Internal,
            "compressed",
        ),
        (
            // Field 1 is a string that is longer than the message.
            vec![vec![0, 0, 0, 0, 2, 0x0a, 0x7f]],
            Code::Internal,
            "failed to decode",
        ),
    ];
    for (chunks, code, reason) in cases {
        let refused = echo(call(chunks.clone()), MessageLimits::default())
            .await
            .unwrap_err();
        assert_eq!(refused.code(), code, "{chunks:?}: {refused}");
        assert!(refused.message().contains(reason), "{chunks:?}: {refused}");
    }
}

#[tokio::test]
async fn rejects_oversized_messages_and_requests_by_their_prefix() {
    let message = text(&"x".repeat(100));
    let limits = |request, response| MessageLimits {
        request,
        answer: response,
    };
    let length = message.encoded_len();
    let bytes = framed_bytes(0, &message);
    let response = echo(call(vec![bytes.clone()]), limits(length, length)).await;
    assert_eq!(response.unwrap(), message);
    for (chunks, limits) in [
        // Only the prefix has arrived.
        (vec![bytes[..5].to_vec()], limits(length - 1, length)),
        (vec![bytes], limits(length, length - 1)),
    ] {
        let refused = echo(call(chunks), limits).await.unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        let expected = format!("message larger than max ({length} vs. {})", length - 1);
        assert!(refused.message().contains(&expected), "{refused}");
    }
}

#[tokio::test]
async fn cancels_the_handler_at_the_client_deadline() {
    struct Dropped(Arc<AtomicBool>);
    impl Drop for Dropped {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let mut call = call(vec![framed_bytes(0, &text(""))]);
    let soon = HeaderValue::from_static("1m");
    call.headers_mut().insert(TIMEOUT_HEADER, soon);
    let ended = Arc::<AtomicBool>::default();
    let guard = Dropped(Arc::clone(&ended));
    let responding = unary(call, MessageLimits::default(), |_: Request<Text>| async {
        let _held = guard;
        std::future::pending::<MethodResult<Text>>().await
    });
    let late = decode_response(responding).await.unwrap_err();
    assert_eq!(late.code(), Code::DeadlineExceeded);
    assert!(
        ended.load(Ordering::Relaxed),
        "the handler is still running"
    );
}

#[tokio::test]
async fn a_response_holds_its_reservation_until_dropped_and_waits_only_until_the_deadline() {
    let connection = ConnectionBudget::new(&Arc::default());
    let all = || connection.polling(|| reserve(usize::MAX).now_or_never());
    let large = framed_bytes(0, &text(&"x".repeat(100_000)));
    let echo = |request: Request<Text>| async { Ok(Response::new(request.into_inner())) };
    let mut responding = unary(call(vec![large.clone()]), MessageLimits::default(), echo);
    let response = connection.polling(|| responding.as_mut().now_or_never());
    let (head, mut body) = response.expect("capacity is available").into_parts();
    let data = body.frame().await.unwrap().unwrap().into_data().unwrap();
    // The response is dropped, but HTTP/2 has not written its data yet.
    drop((head, body));
    assert!(all().is_none(), "the data is still unread");
    drop(data);
    let taken = all().expect("it was read");

    let mut call = call(vec![large]);
    let soon = HeaderValue::from_static("1m");
    call.headers_mut().insert(TIMEOUT_HEADER, soon);
    let mut responding = unary(call, MessageLimits::default(), echo);
    let late =
        std::future::poll_fn(|context| connection.polling(|| responding.as_mut().poll(context)));
    let late = tokio::time::timeout(Duration::from_secs(60), late).await;
    let late = Status::from_header_map(late.expect("in time").headers()).unwrap();
    assert_eq!(late.code(), Code::DeadlineExceeded);
    drop(taken);
}

#[tokio::test]
async fn passes_metadata_in_requests_responses_and_errors() {
    let mut call = call(vec![framed_bytes(0, &text("hi"))]);
    let name = HeaderValue::from_static("ann");
    call.headers_mut().insert("name", name);
    let responding = unary(
        call,
        MessageLimits::default(),
        |request: Request<Text>| async move {
            let mut response = Response::new(text("ok"));
            let name = request.metadata().get("name").unwrap().clone();
            response.metadata_mut().insert("greets", name);
            Ok(response)
        },
    );
    assert_eq!(responding.await.headers()["greets"], "ann");

    let refusing = unary(
        self::call(vec![framed_bytes(0, &text("hi"))]),
        MessageLimits::default(),
        |_: Request<Text>| async {
            let mut refused = Status::not_found("not found: \u{e4}");
            refused
                .metadata_mut()
                .insert("why", "gone".parse().unwrap());
            Err::<Response<Text>, _>(refused)
        },
    );
    let refused = decode_response(refusing).await.unwrap_err();
    assert_eq!(refused.code(), Code::NotFound);
    assert_eq!(refused.message(), "not found: \u{e4}");
    assert_eq!(refused.metadata().get("why").unwrap(), "gone");
}
