//! gRPC: proxied calls, deadlines, retries, and local replies as gRPC statuses.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use h2::server;
use http::Response;
use testkit::eventually;

use crate::harness::{Backend, TestProxy, config};
use crate::http2::{
    Call, Client, FullResponse, echo, fields, read_all, read_response, request_to, send_all,
    upstream,
};

async fn start_proxy(backend: &Backend, route: &str) -> TestProxy {
    let config = config(route, "http: h2", &[backend.address]);
    let defaults = "---\nkind: Defaults\nname: default\naccess_log: json\n";
    TestProxy::start(&format!("{config}{defaults}")).await
}

fn call() -> http::request::Builder {
    let request = request_to("POST", "/shop.Cart/Add").header("te", "trailers");
    request.header("content-type", "application/grpc")
}

/// The gRPC status and message of a trailers-only response.
fn trailers_only(response: &FullResponse) -> (&str, &str) {
    assert_eq!((response.status.as_u16(), response.body.len()), (200, 0));
    assert_eq!(response.header("content-type"), "application/grpc");
    assert_eq!(
        (
            response.header("content-length"),
            response.trailers.is_none()
        ),
        ("", true)
    );
    (
        response.header("grpc-status"),
        response.header("grpc-message"),
    )
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn forwards_a_call_with_its_status() {
    let backend = upstream(server::Builder::new(), echo).await;
    let proxy = start_proxy(&backend, "").await;
    let client = Client::connect(proxy.address("edge")).await;
    let message = b"\0\0\0\0\x03abc";
    let status = fields(&[("grpc-status", "5"), ("grpc-message", "none")]);
    let response = client
        .post(call(), message, Some(status.clone()))
        .await
        .unwrap();
    assert_eq!(
        (&response.body[..], response.trailers),
        (&message[..], Some(status))
    );
    eventually("a line", || proxy.log.lines().len() == 1).await;
    assert_eq!(proxy.log.lines()[0]["grpc_status"], 5);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_trailers_only_response_stays_trailers_only() {
    let backend = upstream(
        server::Builder::new(),
        |(request, mut respond): Call, _| async move {
            let _ = read_all(&mut request.into_body()).await;
            let mut response = Response::new(());
            *response.headers_mut() = fields(&[
                ("content-type", "application/grpc"),
                ("grpc-status", "7"),
                ("grpc-message", "no"),
            ]);
            respond.send_response(response, true).unwrap();
        },
    )
    .await;
    let proxy = start_proxy(&backend, "").await;
    let client = Client::connect(proxy.address("edge")).await;
    let reply = client.post(call(), b"x", None).await.unwrap();
    assert_eq!(trailers_only(&reply), ("7", "no"));
    eventually("a line", || proxy.log.lines().len() == 1).await;
    assert_eq!(proxy.log.lines()[0]["grpc_status"], 7);
}

#[tokio::test]
async fn retries_a_trailers_only_status_if_the_route_lists_it() {
    for (condition, code, attempts) in [("unavailable", "14", 3), ("internal", "14", 1)] {
        let count = Arc::new(AtomicUsize::new(0));
        let counted = count.clone();
        let responses = move |(request, mut respond): Call, _| {
            let count = counted.clone();
            async move {
                let _ = read_all(&mut request.into_body()).await;
                let again = count.fetch_add(1, Ordering::Relaxed) < 2;
                let status = if again { code } else { "0" };
                let mut response = Response::new(());
                *response.headers_mut() = fields(&[
                    ("content-type", "application/grpc"),
                    ("grpc-status", status),
                ]);
                respond.send_response(response, true).unwrap();
            }
        };
        let backend = upstream(server::Builder::new(), responses).await;
        let retry = format!("retry: {{ when: [{condition}], times: 2 }}");
        let proxy = start_proxy(&backend, &retry).await;
        let client = Client::connect(proxy.address("edge")).await;
        let reply = client.post(call(), b"x", None).await.unwrap();
        let status = if attempts == 3 { "0" } else { code };
        assert_eq!(trailers_only(&reply).0, status, "{condition}");
        assert_eq!(count.load(Ordering::Relaxed), attempts);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn never_retries_a_status_in_trailers() {
    let count = Arc::new(AtomicUsize::new(0));
    let counted = count.clone();
    let responses = move |(request, mut respond): Call, _| {
        counted.fetch_add(1, Ordering::Relaxed);
        async move {
            let _ = read_all(&mut request.into_body()).await;
            let mut response = Response::new(());
            *response.headers_mut() = fields(&[("content-type", "application/grpc")]);
            let mut body = respond.send_response(response, false).unwrap();
            body.send_trailers(fields(&[("grpc-status", "14")]))
                .unwrap();
        }
    };
    let backend = upstream(server::Builder::new(), responses).await;
    let proxy = start_proxy(&backend, "retry: { when: [unavailable], times: 2 }").await;
    let client = Client::connect(proxy.address("edge")).await;
    let reply = client.post(call(), b"x", None).await.unwrap();
    assert_eq!(reply.trailers, Some(fields(&[("grpc-status", "14")])));
    assert_eq!(count.load(Ordering::Relaxed), 1);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_local_reply_to_a_call_is_a_grpc_status() {
    let backend = Backend::with_body("x").await;
    let yaml = config("", "http: h2", &["127.0.0.1:1".parse().unwrap()]).replace("\"*\"", "a");
    let proxy = TestProxy::start(&format!(
        "{yaml}---\nkind: Defaults\nname: default\naccess_log: json\n"
    ))
    .await;
    drop(backend);
    let client = Client::connect(proxy.address("edge")).await;
    let refused = read_response(client.start(call(), true).await.0)
        .await
        .unwrap();
    assert_eq!(
        trailers_only(&refused),
        ("14", "the upstream cannot be reached")
    );
    assert!(
        refused
            .header("proxy-status")
            .contains("connection_refused")
    );
    let elsewhere = call().uri("http://b/shop.Cart/Add");
    let unknown = read_response(client.start(elsewhere, true).await.0)
        .await
        .unwrap();
    assert_eq!(trailers_only(&unknown), ("12", "no route matches"));
    eventually("two lines", || proxy.log.lines().len() == 2).await;
    assert_eq!(proxy.log.lines()[0]["grpc_status"], 14);
    // Other requests get the HTTP status.
    assert_eq!(client.get("/").await.status.as_u16(), 503);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_direct_response_or_redirect_to_a_call_is_a_grpc_status() {
    let own = "headers: { content-type: application/grpc, grpc-status: '0' }";
    let yaml = format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n\
         ---\nkind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes:\n\
         - {{ match: {{ path: /a.B/Own }}, respond: {{ status: 200, {own} }} }}\n\
         - {{ match: {{ path: /a.B/Moved }}, redirect: {{ host: b }} }}\n\
         - {{ respond: {{ status: 503, body: \"back at 100 %\" }} }}\n\
         ---\nkind: Defaults\naccess_log: json\n"
    );
    let proxy = TestProxy::start(&yaml).await;
    let client = Client::connect(proxy.address("edge")).await;
    for (path, expected) in [
        ("/a.B/C", ("14", "back at 100 %25")),
        ("/a.B/Moved", ("2", "")),
    ] {
        let call = call().uri(format!("http://a{path}"));
        let reply = read_response(client.start(call, true).await.0)
            .await
            .unwrap();
        assert_eq!(trailers_only(&reply), expected, "{path}");
    }
    // A direct response that is already in gRPC form is sent unchanged.
    let call = call().uri("http://a/a.B/Own");
    let reply = read_response(client.start(call, true).await.0)
        .await
        .unwrap();
    assert_eq!((reply.header("grpc-status"), reply.body.len()), ("0", 0));
    let plain = client.get("/").await;
    assert_eq!(
        (plain.status.as_u16(), plain.text()),
        (503, "back at 100 %")
    );
    eventually("four lines", || proxy.log.lines().len() == 4).await;
    assert_eq!(proxy.log.lines()[0]["grpc_status"], 14);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn honours_grpc_timeout_up_to_the_route_limit() {
    let backend = upstream(server::Builder::new(), |call: Call, _| async move {
        let _open = call;
        std::future::pending::<()>().await;
    })
    .await;
    for (route, timeout) in [
        ("timeout: 0s", "20m"),
        ("timeout: 20ms", "1H"),
        ("timeout: 0s\n    grpc_timeout_max: 20ms", "1H"),
    ] {
        let proxy = start_proxy(&backend, route).await;
        let client = Client::connect(proxy.address("edge")).await;
        // The request is still open: the deadline counts from its start.
        let (response, _sending) = client
            .start(call().header("grpc-timeout", timeout), false)
            .await;
        let late = read_response(response).await.unwrap();
        let status = trailers_only(&late);
        assert_eq!(
            status,
            ("4", "the upstream did not respond in time (see timeout)"),
            "{route}"
        );
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_call_without_grpc_timeout_uses_the_route_timeout() {
    let backend = upstream(server::Builder::new(), |call: Call, _| async move {
        let _open = call;
        std::future::pending::<()>().await;
    })
    .await;
    let proxy = start_proxy(&backend, "timeout: 20ms\n    grpc_timeout_max: 1h").await;
    let client = Client::connect(proxy.address("edge")).await;
    let late = client.post(call(), b"x", None).await.unwrap();
    assert_eq!(trailers_only(&late).0, "14");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_call_that_times_out_mid_response_ends_with_a_status() {
    const MESSAGE: &[u8] = b"\0\0\0\0\x01a";
    let backend = upstream(
        server::Builder::new(),
        |(request, mut respond): Call, _| async move {
            let mut body = respond.send_response(Response::new(()), false).unwrap();
            body.send_data(MESSAGE.into(), false).unwrap();
            let _open = (request, body);
            std::future::pending::<()>().await;
        },
    )
    .await;
    let ends = [
        (
            "timeout: 0s",
            Some("1S"),
            "4",
            "the call's grpc-timeout expired during the response",
        ),
        (
            "timeout: 1s",
            Some("1H"),
            "4",
            "the route's timeout expired during the response",
        ),
        (
            "timeout: 1s",
            None,
            "14",
            "the route's timeout expired during the response",
        ),
        ("idle_timeout: 1s", Some("1H"), "14", "the response stalled"),
    ];
    let calls = ends.map(async |(route, timeout, code, message)| {
        let proxy = start_proxy(&backend, route).await;
        let client = Client::connect(proxy.address("edge")).await;
        let request = timeout
            .into_iter()
            .fold(call(), |call, it| call.header("grpc-timeout", it));
        let late = client.post(request, MESSAGE, None).await.unwrap();
        let status = fields(&[("grpc-status", code), ("grpc-message", message)]);
        assert_eq!(
            (&late.body[..], late.trailers),
            (MESSAGE, Some(status)),
            "{route}"
        );
        eventually("a line", || proxy.log.lines().len() == 1).await;
        assert_eq!(proxy.log.lines()[0]["grpc_status"].to_string(), code);
    });
    let [one, two, three, four] = calls;
    tokio::join!(one, two, three, four);
}

#[tokio::test]
async fn response_trailers_pass_under_any_name() {
    const TRAILERS: [(&str, &str); 4] = [
        ("grpc-status", "0"),
        ("x-request-id", "7"),
        ("authorization", "next"),
        ("set-cookie", "a=b"),
    ];
    let backend = upstream(
        server::Builder::new(),
        |(request, mut respond): Call, _| async move {
            let (_, received) = read_all(&mut request.into_body()).await.unwrap();
            let mut trailers = fields(&TRAILERS);
            trailers.extend(fields(&[("content-length", "9")]));
            let stream = respond.send_response(Response::new(()), false).unwrap();
            send_all(
                stream,
                received.unwrap().len().to_string().into(),
                Some(trailers),
            )
            .await;
        },
    )
    .await;
    let proxy = start_proxy(&backend, "").await;
    let client = Client::connect(proxy.address("edge")).await;
    let response = client
        .post(call(), b"x", Some(fields(&TRAILERS)))
        .await
        .unwrap();
    // The same names are removed from request trailers.
    assert_eq!(response.text(), "1");
    assert_eq!(response.trailers, Some(fields(&TRAILERS)));
}

#[tokio::test]
async fn an_upstream_reset_at_the_deadline_is_deadline_exceeded() {
    // Like a server that enforces the deadline itself. Its clock starts later, but has no timer
    // granularity.
    let backend = upstream(
        server::Builder::new(),
        |(request, mut respond): Call, _| async move {
            let is_started = request.headers().contains_key("x-started");
            let body = is_started.then(|| respond.send_response(Response::new(()), false));
            let end = Instant::now() + Duration::from_millis(20);
            while Instant::now() < end {
                tokio::task::yield_now().await;
            }
            respond.send_reset(h2::Reason::CANCEL);
            drop(body);
        },
    )
    .await;
    let proxy = start_proxy(&backend, "").await;
    let client = Client::connect(proxy.address("edge")).await;
    for header in ["x-started", "x-other"].repeat(20) {
        let request = call().header("grpc-timeout", "20m").header(header, "1");
        let late = client.post(request, b"", None).await.unwrap();
        assert_eq!(
            late.trailers.unwrap_or(late.headers)["grpc-status"],
            "4",
            "{header}"
        );
    }
}
