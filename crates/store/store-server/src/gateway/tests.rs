//! Transcoding on every route of the gateway.
//!
//! The expected messages are built from the generated types, which the gateway does not use.

mod cases;

use std::convert::Infallible;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::stream;
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use parking_lot::Mutex;
use rpc::{Answering, Call, Handler, InProcess};
use serde_json::{Value, json};
use store_api::verdict::Proposed;
use store_api::{errors, etcdserverpb as pb, mvccpb};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Code, Status};

use super::call::call;
use super::error;
use super::renderings::Renderings;
use super::routes::Methods;

/// Stands in for all services: records the requests and returns scripted responses.
#[derive(Clone, Default)]
struct Fake {
    received: Arc<Mutex<Vec<Bytes>>>,
    responses: Vec<Bytes>,
    fails: Option<Status>,
}

impl Handler for Fake {
    fn handle(&self, call: Call) -> Answering {
        let fake = self.clone();
        Box::pin(async move {
            let mut body = call.into_body().collect().await.unwrap().to_bytes();
            while !body.is_empty() {
                body.advance(1);
                let length = body.get_u32() as usize;
                fake.received.lock().push(body.split_to(length));
            }
            let status = fake.fails.unwrap_or_else(|| Status::ok(""));
            let mut end = http::HeaderMap::new();
            status.add_header(&mut end).unwrap();
            let responses = fake.responses.into_iter().map(|response| {
                let mut frame = BytesMut::new();
                frame.put_u8(0);
                frame.put_u32(u32::try_from(response.len()).unwrap());
                frame.put(response);
                Frame::data(frame.freeze())
            });
            let frames = responses.chain([Frame::trailers(end)]);
            let frames = frames.map(Ok::<_, Infallible>).collect::<Vec<_>>();
            http::Response::new(Body::new(StreamBody::new(stream::iter(frames))))
        })
    }
}

/// An HTTP response.
struct Reply {
    status: u16,
    headers: http::HeaderMap,
    body: String,
}

impl Reply {
    fn lines(&self) -> Vec<Value> {
        let lines = self.body.lines().map(serde_json::from_str);
        lines.collect::<Result<_, _>>().unwrap()
    }
}

async fn post(fake: &Fake, path: &str, body: &str) -> Reply {
    let services = InProcess(Arc::new(fake.clone()));
    let method = Methods::all().find(path).cloned();
    let method = method.unwrap_or_else(|| panic!("no method at {path}"));
    let body = Full::new(Bytes::copy_from_slice(body.as_bytes()));
    let request = http::Request::new(Body::new(body));
    let (head, body) = call(services, method, request, &Renderings::default())
        .await
        .into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    Reply {
        status: head.status.as_u16(),
        headers: head.headers,
        body: String::from_utf8(body.to_vec()).unwrap(),
    }
}

#[tokio::test]
async fn every_route_transcodes_its_request_and_response() {
    let mut covered = Vec::new();
    for case in cases::all() {
        for prefix in ["/v3/", "/v3beta/"] {
            let fake = Fake {
                responses: vec![case.response.clone()],
                ..Fake::default()
            };
            let path = format!("{prefix}{}", case.path);
            let reply = post(&fake, &path, &case.request_json.to_string()).await;
            assert_eq!(reply.status, 200, "{path}: {}", reply.body);
            assert_eq!(reply.headers["content-type"], "application/json");
            assert_eq!(
                *fake.received.lock(),
                std::slice::from_ref(&case.request),
                "{path}"
            );
            let expected = if case.streams {
                json!({ "result": case.response_json })
            } else {
                case.response_json.clone()
            };
            assert_eq!(reply.lines(), [expected], "{path}");
        }
        covered.push(case.path);
    }
    let mut all: Vec<&str> = Methods::all().paths().collect();
    all.sort_unstable();
    covered.sort_unstable();
    covered.dedup();
    assert_eq!(covered, all, "every route has a test case");
}

#[tokio::test]
async fn accepts_both_field_spellings_number_forms_and_base64_alphabets() {
    let expected = pb::RangeRequest {
        key: Bytes::from_static(b"\xff\xef\xbe"),
        range_end: Bytes::from_static(b"\xff"),
        limit: 5,
        sort_target: 3,
        serializable: true,
        min_mod_revision: i64::MAX,
        ..Default::default()
    };
    let texts = [
        r#"{"key":"/+++","range_end":"/w==","limit":"5","sort_target":"MOD","serializable":true,
            "min_mod_revision":"9223372036854775807"}"#,
        r#"{"key":"_---","rangeEnd":"_w","limit":5,"sortTarget":3,"serializable":true,
            "minModRevision":9223372036854775807,"later":{"a":[1,null]},"sort_order":null}"#,
        r#" {"key":"/+++","range_end":"/w","limit":5.0,"sort_target":3,"serializable":true,
            "minModRevision":"9223372036854775807","revision":0} "#,
    ];
    for text in texts {
        let fake = Fake {
            responses: vec![Bytes::new()],
            ..Fake::default()
        };
        let reply = post(&fake, "/v3/kv/range", text).await;
        assert_eq!((reply.status, reply.body.as_str()), (200, "{}\n"));
        let expected = prost::Message::encode_to_vec(&expected);
        assert_eq!(*fake.received.lock(), [expected], "{text}");
    }
}

#[tokio::test]
async fn an_empty_body_is_an_empty_message() {
    for body in ["", " \n", "{}"] {
        let fake = Fake {
            responses: vec![Bytes::new()],
            ..Fake::default()
        };
        let reply = post(&fake, "/v3/maintenance/status", body).await;
        assert_eq!((reply.status, reply.body.as_str()), (200, "{}\n"));
        assert_eq!(*fake.received.lock(), [Bytes::new()]);
    }
}

/// A path, an invalid body for it, and a part of the expected error.
const MALFORMED: &[(&str, &str, &str)] = &[
    (
        "/v3/kv/range",
        "garbage",
        "expected value at line 1 column 1",
    ),
    (
        "/v3/kv/range",
        "[]",
        "invalid type: sequence, expected a map",
    ),
    ("/v3/kv/range", "{\"key\":\"YQ==\"", "EOF while parsing"),
    (
        "/v3/kv/range",
        "{} {}",
        "trailing characters at line 1 column 4",
    ),
    (
        "/v3/kv/range",
        "{\"key\":1}",
        "invalid type: integer `1`, expected a base64-encoded string",
    ),
    (
        "/v3/kv/range",
        "{\"key\":\"a key\"}",
        "; bytes, such as keys, are base64",
    ),
    ("/v3/kv/range", "{\"limit\":\"ten\"}", "invalid digit"),
    ("/v3/kv/range", "{\"limit\":1.5}", "expected integer value"),
    (
        "/v3/kv/range",
        "{\"limit\":\"9223372036854775808\"}",
        "number too large",
    ),
    (
        "/v3/kv/range",
        "{\"serializable\":\"yes\"}",
        "expected a boolean",
    ),
    ("/v3/kv/range", "{\"key\":\"\u{1}\"}", "control character"),
    (
        "/v3/kv/txn",
        r#"{"compare":[{"version":"1","value":"YQ=="}]}"#,
        "oneof 'target_union'",
    ),
    ("/v3/watch", "", "the body is empty"),
    (
        "/v3/watch",
        "xx",
        "at the start of a JSON object, found `x`",
    ),
    (
        "/v3/watch",
        "{\"create_request\":",
        "ends inside a JSON object",
    ),
    ("/v3/watch", "{\"create_request\":1}", "expected a map"),
    ("/v3/lease/keepalive", "{\"ID\":\"x\"}", "invalid digit"),
];

#[tokio::test]
async fn rejects_malformed_json_without_calling_the_service() {
    let deep = format!(
        "{}1{}",
        r#"{"success":[{"requestTxn":"#.repeat(80),
        "}]}".repeat(80)
    );
    let deep = [("/v3/kv/txn", deep.as_str(), "recursion limit exceeded")];
    for &(path, body, expected) in MALFORMED.iter().chain(&deep) {
        let fake = Fake::default();
        let reply = post(&fake, path, body).await;
        assert_eq!(reply.status, 400, "{body}: {}", reply.body);
        let [reply] = &reply.lines()[..] else {
            panic!("one line");
        };
        assert_eq!(reply["code"], 3);
        assert_eq!(reply["error"], reply["message"]);
        let message = reply["message"].as_str().unwrap();
        assert!(message.contains(expected), "{body}: {message}");
        assert!(fake.received.lock().is_empty());
    }
}

#[tokio::test]
async fn errors_have_the_format_and_status_of_grpc_gateway() {
    let fake = Fake {
        fails: Some(Proposed::No.mark(errors::compacted())),
        ..Fake::default()
    };
    let reply = post(&fake, "/v3/kv/range", "{}").await;
    let text = "etcdserver: mvcc: required revision has been compacted";
    assert_eq!(reply.status, 400);
    assert_eq!(reply.headers["grpc-metadata-skein-proposed"], "no");
    assert_eq!(
        reply.lines(),
        [json!({"error": text, "code": 11, "message": text})]
    );

    let statuses = [
        (Code::Cancelled, 499),
        (Code::Unknown, 500),
        (Code::InvalidArgument, 400),
        (Code::DeadlineExceeded, 504),
        (Code::NotFound, 404),
        (Code::AlreadyExists, 409),
        (Code::PermissionDenied, 403),
        (Code::ResourceExhausted, 429),
        (Code::FailedPrecondition, 400),
        (Code::Aborted, 409),
        (Code::OutOfRange, 400),
        (Code::Unimplemented, 501),
        (Code::Internal, 500),
        (Code::Unavailable, 503),
        (Code::DataLoss, 500),
        (Code::Unauthenticated, 401),
    ];
    for (code, http) in statuses {
        assert_eq!(error::http_status(code), http, "{code:?}");
    }
}

#[tokio::test]
async fn a_stream_error_is_the_last_line_or_else_the_http_status() {
    let created = prost::Message::encode_to_vec(&pb::WatchResponse {
        created: true,
        ..Default::default()
    });
    let mut fake = Fake {
        responses: vec![created.into()],
        fails: Some(errors::no_leader()),
        ..Fake::default()
    };
    let request = r#"{"create_request":{}} {"progress_request":{}}"#;
    let reply = post(&fake, "/v3/watch", request).await;
    assert_eq!(reply.status, 200);
    assert_eq!(fake.received.lock().len(), 2);
    let error = json!({
        "code": 14, "message": "etcdserver: no leader",
        "grpc_code": 14, "http_code": 503, "http_status": "Service Unavailable",
    });
    assert_eq!(
        reply.lines(),
        [
            json!({"result": {"created": true}}),
            json!({ "error": error })
        ]
    );

    fake.responses.clear();
    let reply = post(&fake, "/v3/watch", request).await;
    assert_eq!(reply.status, 503);
    assert_eq!(reply.lines()[0]["message"], "etcdserver: no leader");
}

#[tokio::test]
async fn transcodes_large_messages_in_both_directions() {
    let value = Bytes::from(vec![7; 1 << 20]);
    let kvs = (0..4).map(|_| mvccpb::KeyValue {
        value: value.clone(),
        ..Default::default()
    });
    let response = pb::RangeResponse {
        kvs: kvs.collect(),
        ..Default::default()
    };
    let fake = Fake {
        responses: vec![prost::Message::encode_to_vec(&response).into()],
        ..Fake::default()
    };
    let key = "B".repeat(2 << 20);
    let reply = post(&fake, "/v3/kv/range", &json!({ "key": key }).to_string()).await;
    assert_eq!(reply.status, 200);
    let reply = reply.lines();
    let text = reply[0]["kvs"][3]["value"].as_str().unwrap();
    assert_eq!(text.len(), (1_usize << 20).div_ceil(3) * 4);
    assert!(fake.received.lock()[0].len() > 1_500_000);

    let key = "B".repeat(6 << 20);
    for path in ["/v3/kv/range", "/v3/watch"] {
        let reply = post(&fake, path, &json!({ "key": key }).to_string()).await;
        assert_eq!(reply.status, 400);
        assert_eq!(
            reply.lines()[0]["message"],
            "etcdserver: request is too large"
        );
    }
}
