//! Tests of both protocols against a mock cluster.

use envoy_types::pb::envoy::config::core::v3::header_value_option::HeaderAppendAction;
use envoy_types::pb::envoy::config::core::v3::{self as proto, HeaderValueOption, QueryParameter};
use envoy_types::pb::envoy::service::auth::v3::check_response::HttpResponse;
use envoy_types::pb::envoy::service::auth::v3::{
    AttributeContext, CheckRequest, CheckResponse, DeniedHttpResponse, OkHttpResponse,
};
use envoy_types::pb::envoy::r#type::v3::HttpStatus;
use envoy_types::pb::google::protobuf::BoolValue;
use envoy_types::pb::google::rpc::Status;
use http::Method;
use http_head::HeaderList;
use proptest::prelude::*;
use prost::Message as _;
use tls::PeerIdentity;

use super::*;
use crate::api::body::BodyChunk;
use crate::api::metrics::MetricValue;
use crate::testing::{self, CallResult, TestRequest};

const CLUSTER: &str = "{ kind: Cluster, name: authz, endpoints: ['127.0.0.1:1'], http: h2 }";

/// What became of one request.
struct Checked {
    request: TestRequest,
    call: Option<http::Request<Bytes>>,
    reply: Option<Box<Reply>>,
    /// The headers of a response that had only `have: upstream`.
    response: HeaderList,
    /// The `result` that was counted.
    result: &'static str,
}

impl Checked {
    fn status(&self) -> Option<u16> {
        self.reply.as_ref().map(|reply| reply.status.as_u16())
    }

    fn attributes(&self) -> AttributeContext {
        let body = self.call.as_ref().unwrap().body();
        let message = CheckRequest::decode(&body[5..]).unwrap();
        message.attributes.unwrap()
    }
}

async fn check(settings: &str, mut request: TestRequest, result: CallResult) -> Checked {
    let entry = format!("ext_authz: {{ cluster: authz, {settings} }}");
    let config = testing::compile_filter(&entry, CLUSTER);
    let factory = crate::start(&config, &NodeContext::default());
    let factory = factory.unwrap().unwrap();
    let call = Rc::new(RefCell::new(None));
    let recorded = call.clone();
    let worker = testing::worker(async move |_, call| {
        recorded.replace(Some(call));
        result.clone()
    });
    let filter = factory.clone().for_worker(&worker).for_request().unwrap();
    let reply = testing::resolve(filter.on_request(&mut request)).await;

    let mut headers = header_map(&[("have", "upstream")]);
    let mut response = Response {
        status: StatusCode::OK,
        headers: &mut headers,
        endpoint: None,
        has_body: false,
    };
    testing::resolve(filter.on_response(&request, &mut response)).await;
    let metrics = testing::metrics(&*factory);
    let is_counted = |result: &&str| {
        metrics[&format!("filter_requests result={result}")] == MetricValue::Counter(1)
    };
    let counted: Vec<_> = RESULTS.into_iter().filter(is_counted).collect();
    assert_eq!(counted.len(), 1, "{metrics:?}");
    Checked {
        request,
        call: call.take(),
        reply,
        response: headers,
        result: counted[0],
    }
}

fn get(headers: &[(&str, &str)]) -> TestRequest {
    TestRequest::new(Method::GET, "/a?b=1", headers)
}

fn post(body: &'static [u8], is_last: bool) -> TestRequest {
    TestRequest {
        body_length: None,
        body_prefix: Some(BodyChunk {
            data: body.into(),
            is_last,
            trailers: None,
        }),
        ..TestRequest::new(Method::POST, "/", &[])
    }
}

fn header_map(headers: &[(&str, &str)]) -> HeaderList {
    let parse = |(name, value): &(&str, &str)| {
        (
            name.parse::<HeaderName>().unwrap(),
            HeaderValue::from_bytes(value.as_bytes()).unwrap(),
        )
    };
    headers.iter().map(parse).collect()
}

fn http_response(status: u16, headers: &[(&str, &str)]) -> CallResult {
    Ok(proxy_client::Response {
        status: status.try_into().unwrap(),
        headers: header_map(headers).to_http().unwrap(),
        body: "page".into(),
        trailers: http::HeaderMap::new(),
    })
}

fn grpc_body(body: impl Into<Bytes>) -> CallResult {
    Ok(proxy_client::Response {
        body: body.into(),
        trailers: header_map(&[("grpc-status", "0")]).to_http().unwrap(),
        ..Default::default()
    })
}

fn grpc_message(code: i32, http_response: Option<HttpResponse>) -> Vec<u8> {
    let message = testkit::message!(CheckResponse {
        status: Some(testkit::message!(Status { code })),
        http_response,
    });
    message.encode_to_vec()
}

fn grpc_response(code: i32, http_response: Option<HttpResponse>) -> CallResult {
    let message = grpc_message(code, http_response);
    grpc_body([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat())
}

fn grpc_ok(headers: Vec<HeaderValueOption>) -> CallResult {
    let ok = testkit::message!(OkHttpResponse { headers });
    grpc_response(0, Some(HttpResponse::OkResponse(ok)))
}

fn option(name: &str, value: &str) -> HeaderValueOption {
    testkit::message!(HeaderValueOption {
        header: Some(testkit::message!(proto::HeaderValue {
            key: name.into(),
            value: value.into(),
            raw_value: Vec::new(),
        })),
    })
}

fn denied(code: i32) -> DeniedHttpResponse {
    testkit::message!(DeniedHttpResponse {
        status: Some(testkit::message!(HttpStatus { code })),
        headers: vec![option("a", "1"), option("a", "2"), option("in valid", "")],
        body: "page".into(),
    })
}

#[tokio::test]
async fn an_http_check_has_the_selected_headers_and_trustworthy_ones() {
    let mut request = get(&[
        ("authorization", "token"),
        ("cookie", "a=1"),
        ("cookie", "b=2"),
        ("accept", "unlisted"),
        ("x-forwarded-for", "forged"),
        ("x_forwarded_host", "forged"),
        ("x-forwarded-uri", "/public"),
        ("x.forwarded.method", "OPTIONS"),
        ("x-forwarded-prefix", "/public"),
        ("x-original-url", "/public"),
        ("x-real-ip", "10.0.0.1"),
        ("x-envoy-auth-partial-body", "forged"),
        ("x-tenant", "never forwarded"),
        ("connection", "X-Tenant"),
    ]);
    request.query = "?b=<é>".into();
    let settings = "path_prefix: /check/, request_headers: [cookie, x*], service_headers: { a: b }";
    let checked = check(settings, request, http_response(200, &[])).await;
    let call = checked.call.unwrap();
    assert_eq!(call.uri(), "/check/a?b=%3C%C3%A9%3E");
    let expected = header_map(&[
        ("host", "example.com"),
        ("content-length", "0"),
        ("authorization", "token"),
        ("cookie", "a=1; b=2"),
        ("x-forwarded-for", "192.0.2.1"),
        ("x-forwarded-host", "example.com"),
        ("x-forwarded-proto", "http"),
        ("x-forwarded-method", "GET"),
        ("x-forwarded-uri", "/a?b=<é>"),
        ("x-request-id", "request-1"),
        ("a", "b"),
    ]);
    assert_eq!(*call.headers(), expected.to_http().unwrap());
}

#[tokio::test]
async fn forward_auth_gets_a_fixed_url_and_any_2xx_allows() {
    let settings = "protocol: forward_auth, path: '/auth/?g=1', upstream_headers: [x-forwarded-*]";
    let sent = [
        ("cookie", "a=1"),
        ("if-match", "*"),
        ("x-forwarded-proto", "http"),
        ("x-forwarded-groups", "forged"),
        ("x-original-url", "forged"),
    ];
    let approval = [
        ("x-forwarded-user", "ann"),
        ("set-cookie", "a=2"),
        ("set-cookie", "b=2"),
    ];
    for status in [200, 202, 204] {
        let request = TestRequest::new(Method::PUT, "/a?b=1", &sent);
        let checked = check(settings, request, http_response(status, &approval)).await;
        assert_eq!((checked.status(), checked.result), (None, "allowed"));
        let call = checked.call.unwrap();
        assert_eq!(
            format!("{} {}", call.method(), call.uri()),
            "GET /auth/?g=1"
        );
        for (name, value) in [
            ("cookie", "a=1"),
            ("x-forwarded-method", "PUT"),
            ("x-original-url", "http://example.com/a?b=1"),
            ("x-real-ip", "192.0.2.1"),
        ] {
            assert_eq!(&call.headers()[name], value);
        }
        assert!(!call.headers().contains_key("if-match"));
        let forwarded = [&sent[..3], &sent[4..], &approval[..1]].concat();
        assert_eq!(checked.request.headers, header_map(&forwarded));
        assert_eq!(checked.response.get_all("set-cookie").count(), 2);
    }
}

#[tokio::test]
async fn a_listed_address_header_passes_but_a_listed_url_header_is_replaced() {
    let request = get(&[("x-real-ip", "192.0.2.9"), ("x-original-uri", "/public")]);
    let settings = "request_headers: [x-real-ip, x-original-uri]";
    let checked = check(settings, request, http_response(200, &[])).await;
    let call = checked.call.unwrap();
    assert_eq!(&call.headers()["x-real-ip"], "192.0.2.9");
    assert_eq!(&call.headers()["x-original-uri"], "/a?b=1");
}

#[tokio::test]
async fn a_target_after_a_query_prefix_cannot_add_parameters() {
    let request = TestRequest::new(Method::GET, "/a?b&group=mine", &[]);
    let checked = check("path_prefix: '/auth?rd='", request, http_response(200, &[])).await;
    assert_eq!(
        checked.call.unwrap().uri(),
        "/auth?rd=/a%3Fb%26group%3Dmine"
    );
}

#[tokio::test]
async fn a_401_redirects_a_browser_to_the_sign_in_page() {
    let (here, there) = (
        "url: /in",
        "url: 'https://id.test/?a=1', return_parameter: to",
    );
    let get = |target| TestRequest::new(Method::GET, target, &[]);
    let post = |mode| TestRequest::new(Method::POST, "/a", &[("sec-fetch-mode", mode)]);
    for (page, request, status, location) in [
        (
            here,
            get("/a?b=%26&c=+"),
            401,
            Some("/in?rd=/a%3Fb%3D%2526%26c%3D%2B"),
        ),
        (here, get("//other.test"), 401, Some("/in?rd=/other.test")),
        (
            "url: /in, absolute_return: true",
            get("/a"),
            401,
            Some("/in?rd=http%3A//example.com/a"),
        ),
        (
            there,
            get("/a"),
            401,
            Some("https://id.test/?a=1&to=http%3A//example.com/a"),
        ),
        (here, post("navigate"), 401, Some("/in?rd=/a")),
        (here, post("cors"), 401, None),
        (here, get("/a"), 403, None),
    ] {
        let settings = format!("protocol: forward_auth, path: /auth, sign_in: {{ {page} }}");
        let denial = http_response(status, &[("set-cookie", "a=")]);
        let reply = check(&settings, request, denial).await.reply.unwrap();
        assert_eq!(reply.status, location.map_or(status, |_| 302));
        let found = reply.headers.get("location");
        assert_eq!(found.map(|it| it.to_str().unwrap()), location);
        assert_eq!(&reply.headers["set-cookie"], "a=");
    }
}

#[tokio::test]
async fn sign_in_follows_the_location_of_a_401_only_if_asked_to() {
    for (page, header, expected) in [
        ("follow_location: true", "location", Some("/own")),
        ("follow_location: true", "other", None),
        ("follow_location: true, url: /in", "other", Some("/in?rd=/")),
        ("url: /in", "location", Some("/in?rd=/")),
    ] {
        let settings = format!("protocol: forward_auth, path: /auth, sign_in: {{ {page} }}");
        let request = TestRequest::new(Method::GET, "/", &[]);
        let denial = http_response(401, &[(header, "/own")]);
        let reply = check(&settings, request, denial).await.reply.unwrap();
        assert_eq!(reply.status.as_u16(), expected.map_or(401, |_| 302));
        let found = reply.headers.get("location");
        assert_eq!(found.map(|it| it.to_str().unwrap()), expected);
    }
}

#[tokio::test]
async fn a_request_without_a_host_or_a_path_still_has_a_valid_check() {
    let mut request = TestRequest::new(Method::CONNECT, "", &[]);
    request.host.clear();
    let checked = check("", request, http_response(200, &[])).await;
    let call = checked.call.unwrap();
    assert_eq!((call.method(), call.uri().path()), (&Method::GET, "/"));
    assert!(!call.headers().contains_key("host"));
}

#[tokio::test]
async fn an_http_approval_edits_the_request_and_the_response() {
    let request = get(&[
        ("authorization", "token"),
        ("x-user", "forged"),
        ("x_auth_role", "forged"),
        ("accept", "stays"),
    ]);
    let response = [
        ("x-user", "ann"),
        ("x-auth-group", "a"),
        ("x-auth-group", "b"),
        ("x-unlisted", "1"),
        ("have", "service"),
        ("x-envoy-auth-headers-to-remove", "none, Authorization,"),
    ];
    let settings = "upstream_headers: [x-user, x-auth-*], client_headers_on_success: [have]";
    let checked = check(settings, request, http_response(200, &response)).await;
    assert_eq!((checked.status(), checked.result), (None, "allowed"));
    let expected = header_map(&[&[("accept", "stays")], &response[..3]].concat());
    assert_eq!(checked.request.headers, expected);
    let expected = header_map(&[("have", "upstream"), ("have", "service")]);
    assert_eq!(checked.response, expected);
}

#[tokio::test]
async fn any_other_status_below_500_is_a_denial_that_the_client_receives() {
    let headers = [
        ("location", "/login"),
        ("content-type", "text/html"),
        ("set-cookie", "a=1"),
        ("x-debug", "1"),
        ("keep-alive", "timeout=5"),
    ];
    for (status, settings, relayed) in [
        (204, "fail_open: true", 4),
        (302, "client_headers_on_denial: [set-cookie]", 3),
        (401, "client_headers_on_denial: []", 2),
    ] {
        let checked = check(settings, get(&[]), http_response(status, &headers)).await;
        assert_eq!((checked.status(), checked.result), (Some(status), "denied"));
        let reply = checked.reply.unwrap();
        assert_eq!(reply.headers, header_map(&headers[..relayed]));
        assert_eq!(reply.body, "page");
    }
}

#[tokio::test]
async fn a_failed_service_fails_closed_unless_configured_to_fail_open() {
    for (protocol, result) in [
        ("http", Err(Error::Timeout)),
        ("http", Err(Error::Failed("refused".into()))),
        ("http", http_response(500, &[("x-user", "ann")])),
        ("grpc", http_response(404, &[])),
        ("grpc", http_response(200, &[("grpc-status", "14")])),
    ] {
        let base = format!("protocol: {protocol}, upstream_headers: [x-user]");
        for (settings, status) in [("", 403), ("status_on_error: 503", 503)] {
            let closed = check(&format!("{base}, {settings}"), get(&[]), result.clone()).await;
            assert_eq!((closed.status(), closed.result), (Some(status), "error"));
        }
        let (settings, request) = (base + ", fail_open: true", get(&[("x-user", "forged")]));
        let open = check(&settings, request, result).await;
        assert_eq!((open.status(), open.result), (None, "failed_open"));
        let expected = header_map(&[(FAILED_OPEN.as_str(), "true")]);
        assert_eq!(open.request.headers, expected);
        assert!(open.request.log().would_reject.is_some());
    }
}

#[tokio::test]
async fn an_unusable_response_never_fails_open() {
    for result in [
        Err(Error::BodyTooLarge),
        http_response(200, &[]),
        grpc_body(""),
        grpc_body(&b"\x01\0\0\0\0"[..]),
        grpc_body(&b"\0\0\0\0\0\0\0\0\0\0"[..]),
        grpc_body(&b"\0\0\0\0\x01\xff"[..]),
        grpc_ok(vec![option("x-user", "a\r\nb")]),
        grpc_ok(vec![option(":method", "a b")]),
        grpc_ok(vec![option("a", "b"); 257]),
    ] {
        let checked = check("protocol: grpc, fail_open: true", get(&[]), result).await;
        assert_eq!((checked.status(), checked.result), (Some(403), "error"));
    }
}

#[tokio::test]
async fn a_body_is_sent_whole_or_in_part_or_rejected() {
    for (settings, request, expected) in [
        ("", post(b"1234", true), Some("false")),
        ("", post(b"12345", true), None),
        ("allow_partial: true", post(b"12345", false), Some("true")),
    ] {
        let settings = format!("fail_open: true, body: {{ max_size: 4B, {settings} }}");
        let checked = check(&settings, request, http_response(200, &[])).await;
        let Some(is_partial) = expected else {
            assert_eq!((checked.status(), checked.result), (Some(413), "too_large"));
            assert!(checked.call.is_none());
            continue;
        };
        let call = checked.call.unwrap();
        assert_eq!(call.body(), "1234");
        assert_eq!(&call.headers()["x-envoy-auth-partial-body"], is_partial);
    }
}

#[tokio::test]
async fn a_grpc_check_describes_the_client_and_the_request() {
    let mut request = post(b"a\xffb", true);
    request.headers = header_map(&[("x-a", "1"), ("x-a", "2"), ("x-forwarded-for", "forged")]);
    let latin1 = HeaderValue::from_bytes(b"caf\xe9").unwrap();
    request.headers.insert("x-b", latin1);
    request.peer_identity = Some(PeerIdentity {
        fingerprint: "00".into(),
        subject: Some("CN=shop".into()),
        uri_sans: vec!["spiffe://mesh/shop".into()],
        dns_sans: vec!["shop.test".into()],
        der: Vec::new(),
    });
    let settings = "protocol: grpc, context_extensions: { area: a }, body: {}";
    let checked = check(settings, request, grpc_response(0, None)).await;
    assert_eq!((checked.status(), checked.result), (None, "allowed"));

    let attributes = checked.attributes();
    assert_eq!(attributes.context_extensions["area"], "a");
    let (source, destination) = (attributes.source.unwrap(), attributes.destination.unwrap());
    assert_eq!(source.principal, "spiffe://mesh/shop");
    for (peer, ip, port) in [
        (source, "192.0.2.1", 50_000),
        (destination, "127.0.0.1", 8080),
    ] {
        let socket = testkit::message!(proto::SocketAddress {
            address: ip.into(),
            port_specifier: Some(proto::socket_address::PortSpecifier::PortValue(port)),
        });
        let expected = proto::address::Address::SocketAddress(socket);
        assert_eq!(peer.address.unwrap().address, Some(expected));
    }
    let request = attributes.request.unwrap();
    assert!(request.time.unwrap().seconds > 0);
    let http = request.http.unwrap();
    assert_eq!((&*http.id, &*http.path), ("request-1", "/"));
    assert_eq!((&*http.scheme, &*http.protocol), ("http", "HTTP/1.1"));
    assert_eq!((&*http.method, &*http.host), ("POST", "example.com"));
    assert_eq!((http.size, &*http.body), (-1, "a!b"));
    for (name, value) in [
        (":path", "/"),
        ("x-a", "1,2"),
        ("x-b", "caf!"),
        ("x-forwarded-for", "192.0.2.1"),
    ] {
        assert_eq!(&http.headers[name], value);
    }
    assert!(http.headers["x-forwarded-client-cert"].starts_with("Hash=00"));

    let settings = "protocol: grpc, body: { pack_as_bytes: true }";
    let checked = check(settings, post(b"a\xffb", true), grpc_response(0, None)).await;
    let http = checked.attributes().request.unwrap().http.unwrap();
    assert_eq!((&*http.raw_body, &*http.body), (&b"a\xffb"[..], ""));
}

#[tokio::test]
async fn a_grpc_approval_follows_its_append_actions() {
    use HeaderAppendAction::{AddIfAbsent, AppendIfExistsOrAdd, OverwriteIfExists};
    for (append, action, in_request, in_response, adds) in [
        (None, AppendIfExistsOrAdd, "new", "upstream new", true),
        (
            Some(true),
            AppendIfExistsOrAdd,
            "client new",
            "upstream new",
            true,
        ),
        (Some(false), AppendIfExistsOrAdd, "new", "new", true),
        (None, AddIfAbsent, "client", "upstream", true),
        (None, OverwriteIfExists, "new", "new", false),
    ] {
        #[expect(deprecated, reason = "most services still use it")]
        let options = ["have", "lack"].map(|name| {
            let mut option = option(name, "new");
            option.append = append.map(|value| testkit::message!(BoolValue { value }));
            option.append_action = action.into();
            option
        });
        let ok = HttpResponse::OkResponse(testkit::message!(OkHttpResponse {
            headers: options.to_vec(),
            response_headers_to_add: options.to_vec(),
        }));
        let request = get(&[("have", "client")]);
        let checked = check("protocol: grpc", request, grpc_response(0, Some(ok))).await;
        for (headers, expected) in [
            (&checked.request.headers, in_request),
            (&checked.response, in_response),
        ] {
            let values: Vec<_> = headers.get_all("have").collect();
            assert_eq!(
                values,
                expected.split(' ').collect::<Vec<_>>(),
                "{action:?}"
            );
            assert_eq!(headers.contains_key("lack"), adds, "{action:?}");
        }
    }
}

#[tokio::test]
async fn a_grpc_approval_edits_the_target_and_removes_headers() {
    let ok = HttpResponse::OkResponse(testkit::message!(OkHttpResponse {
        headers: vec![
            option("x-user", "ann"),
            option("Host", "other.test"),
            option("content-length", "9"),
        ],
        headers_to_remove: vec!["Authorization".into(), ":path".into()],
        query_parameters_to_set: vec![testkit::message!(QueryParameter {
            key: "c".into(),
            value: "2".into(),
        })],
        query_parameters_to_remove: vec!["b".into()],
    }));
    let request = get(&[("authorization", "token"), ("x_user", "forged")]);
    let checked = check("protocol: grpc", request, grpc_response(0, Some(ok))).await;
    let request = checked.request;
    assert_eq!(request.headers, header_map(&[("x-user", "ann")]));
    assert_eq!((&*request.host, &*request.query), ("other.test", "?c=2"));
}

#[tokio::test]
async fn a_grpc_denial_or_error_has_the_services_response() {
    use HttpResponse::{DeniedResponse, ErrorResponse, OkResponse};
    let settings = "protocol: grpc, status_on_error: 503";
    for (code, response, status, result) in [
        (7, Some(DeniedResponse(denied(401))), 401, "denied"),
        (0, Some(DeniedResponse(denied(100))), 403, "denied"),
        (13, Some(ErrorResponse(denied(0))), 503, "error"),
    ] {
        let checked = check(settings, get(&[]), grpc_response(code, response)).await;
        assert_eq!((checked.status(), checked.result), (Some(status), result));
        let expected = header_map(&[("a", "1"), ("a", "2"), ("content-type", "text/plain")]);
        let reply = checked.reply.unwrap();
        assert_eq!((reply.headers, reply.body), (expected, "page".into()));
    }
    for response in [None, Some(OkResponse(OkHttpResponse::default()))] {
        let checked = check(settings, get(&[]), grpc_response(16, response)).await;
        assert_eq!((checked.status(), checked.result), (Some(403), "denied"));
    }
}

proptest! {
    #[test]
    fn a_corrupted_grpc_message_is_harmless(index: prop::sample::Index, byte: u8) {
        let mut message = grpc_message(7, Some(HttpResponse::DeniedResponse(denied(401))));
        *index.get_mut(&mut message) = byte;
        fuzz_response(&message);
    }
}
