//! Tests of `ext_authz` through the proxy.

mod cluster_calls;

use std::future::pending;

use bytes::Bytes;
use envoy_types::ext_authz::v3::pb::HttpStatusCode;
use envoy_types::ext_authz::v3::{DeniedHttpResponseBuilder, OkHttpResponseBuilder};
use envoy_types::pb::envoy::service::auth::v3::attribute_context::HttpRequest;
use envoy_types::pb::envoy::service::auth::v3::check_response::HttpResponse;
use envoy_types::pb::envoy::service::auth::v3::{CheckRequest, CheckResponse};
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt as _;
use prost::Message as _;

use crate::support::{
    Body, Gateway, PROTOCOLS, Protocol, Server, body, guide_example, with_filters,
};

const ANN: (&str, &str) = ("authorization", "ann");

/// A service for both protocols. It allows `ann`, removes her credentials, and names her in
/// `x-user`. It never responds to a check for `/hang`.
async fn service() -> Server {
    Server::start(async |request| {
        if request.uri().path() == "/envoy.service.auth.v3.Authorization/Check" {
            return grpc_decision(attributes(&request)).await;
        }
        if request.uri().path() == "/hang" {
            pending::<()>().await;
        }
        let response = Response::builder();
        match request.headers().get(ANN.0).is_some_and(|it| it == ANN.1) {
            true => (response.header("x-user", "ann"))
                .header("set-cookie", "session=1")
                .header("x-envoy-auth-headers-to-remove", ANN.0)
                .body(body("")),
            false => (response.status(401).header("www-authenticate", "Bearer")).body(body("no")),
        }
        .unwrap()
    })
    .await
}

async fn grpc_decision(request: HttpRequest) -> Response<Body> {
    if request.path == "/hang" {
        pending::<()>().await;
    }
    let decision = if request.headers.get(ANN.0).is_some_and(|it| it == ANN.1) {
        let mut ok = OkHttpResponseBuilder::new();
        ok.add_header("x-user", "ann", None, false)
            .add_response_header("set-cookie", "session=1", None, false)
            .remove_header(ANN.0);
        HttpResponse::OkResponse(ok.build())
    } else {
        let mut denied = DeniedHttpResponseBuilder::new();
        denied
            .set_http_status(HttpStatusCode::Unauthorized)
            .add_header("www-authenticate", "Bearer", None, false)
            .set_body("no");
        HttpResponse::DeniedResponse(denied.build())
    };
    let message = testkit::message!(CheckResponse {
        http_response: Some(decision),
    });
    let message = message.encode_to_vec();
    let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
    let framed = body(framed).with_trailers(std::future::ready(Some(Ok(trailers))));
    let response = Response::builder().header("content-type", "application/grpc");
    response.body(framed.boxed()).unwrap()
}

fn attributes(call: &Request<Bytes>) -> HttpRequest {
    let check = CheckRequest::decode(&call.body()[5..]).unwrap();
    check.attributes.unwrap().request.unwrap().http.unwrap()
}

/// A config with the filter's `settings`, and the cluster `authz` with the fields `cluster`.
fn config(settings: &str, cluster: &str) -> String {
    let filters = with_filters(&format!("[{{ ext_authz: {{ {settings} }} }}]"));
    format!("{filters}---\n{{ kind: Cluster, name: authz, {cluster} }}")
}

/// A config for each way to reach `service`, with further `settings`.
fn configs(service: &Server, settings: &str) -> [String; 5] {
    let address = service.address();
    let (cluster, url) = ("cluster: authz", &*format!("url: 'http://{address}'"));
    let (http, grpc) = ("client_headers_on_success: [set-cookie]", "protocol: grpc");
    [
        (cluster, http, "h1"),
        (cluster, http, "h2"),
        (cluster, grpc, "h2"),
        (url, http, "h1"),
        (url, grpc, "h1"),
    ]
    .map(|(location, protocol, version)| {
        config(
            &format!("{location}, {protocol}, {settings}"),
            &format!("endpoints: ['{address}'], http: {version}"),
        )
    })
}

#[tokio::test]
async fn the_example_of_the_guide_works() {
    let service = service().await;
    let example = guide_example(include_str!(
        "../../../../../docs/traffic/filters/ext-authz.md"
    ));
    let example = example.replace("127.0.0.1:9191", &service.address().to_string());
    // The default timeout is too short for a loaded test machine.
    let example = example.replace("cluster: authz,", "cluster: authz, timeout: 1m,");
    let gateway = Gateway::start(&example).await;
    let get = |target, headers| gateway.get(Protocol::Http1, target, headers);
    get("/health", &[]).await.assert_ok();
    assert!(service.requests().is_empty());
    assert_eq!(get("/orders", &[]).await.status, 401);

    get("/%6frders/./1?a=%41", &[ANN]).await.assert_ok();
    let check = service.last_request();
    assert_eq!(check.uri(), "/orders/1?a=%41");
    assert_eq!(check.headers()["host"], "api.example.com");
    assert_eq!(gateway.upstream.last_request().headers()["x-user"], "ann");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn every_kind_of_service_allows_and_denies_every_kind_of_client() {
    let service = service().await;
    for config in configs(&service, "timeout: 1m, upstream_headers: [x-user, x-role]") {
        let gateway = Gateway::start(&config).await;
        for protocol in PROTOCOLS {
            let headers = [ANN, ("x-user", "forged"), ("x_role", "forged")];
            let allowed = gateway.get(protocol, "/", &headers).await;
            allowed.assert_ok();
            assert_eq!(allowed.header("set-cookie"), "session=1");
            let forwarded = gateway.upstream.last_request();
            let users: Vec<_> = forwarded.headers().get_all("x-user").iter().collect();
            assert_eq!(users, ["ann"]);
            assert!(!forwarded.headers().contains_key("x_role"));
            assert!(!forwarded.headers().contains_key(ANN.0));

            let denied = gateway.get(protocol, "/", &[]).await;
            denied.assert_rejected(protocol, 401, 16);
            assert_eq!(denied.header("www-authenticate"), "Bearer");
            assert!(protocol == Protocol::Grpc || denied.body == "no");
            let line = gateway.log_line(denied.header("x-request-id")).await;
            let line = line.to_string();
            assert!(line.contains("UAEX"), "{line}");
            assert!(line.contains("ext_authz: denied with status 401"), "{line}");
        }
        assert_eq!(gateway.upstream.requests().len(), PROTOCOLS.len());
        assert_eq!(gateway.results("ext_authz", "allowed"), 3);
        assert_eq!(gateway.results("ext_authz", "denied"), 3);
    }
}

#[tokio::test]
async fn a_url_has_its_own_host_unless_the_clients_is_requested() {
    let service = service().await;
    let address = service.address().to_string();
    for (listed, host) in [("'*'", &*address), ("host", "api.example.com")] {
        let filter =
            format!("url: 'http://{address}/v1/', timeout: 1m, request_headers: [{listed}]");
        let config = with_filters(&format!("[{{ ext_authz: {{ {filter} }} }}]"));
        let gateway = Gateway::start(&config).await;
        let headers = [ANN, ("x-forwarded-for", "192.0.2.1")];
        let reply = gateway.get(Protocol::Http1, "/a", &headers).await;
        reply.assert_ok();
        let check = service.last_request();
        assert_eq!(check.uri(), "/v1/a");
        assert_eq!(check.headers()["host"], host);
        assert_eq!(check.headers()["x-forwarded-host"], "api.example.com");
        assert_eq!(check.headers()["x-forwarded-for"], "127.0.0.1");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_timeout_fails_closed_or_open() {
    let service = service().await;
    let closed = configs(&service, "timeout: 20ms");
    let open = configs(
        &service,
        "timeout: 20ms, fail_open: true, upstream_headers: [x-user]",
    );
    for (closed, open) in closed.iter().zip(&open) {
        let mut gateway = Gateway::start(closed).await;
        for protocol in PROTOCOLS {
            let reply = gateway.get(protocol, "/hang", &[]).await;
            reply.assert_rejected(protocol, 403, 7);
            let line = gateway.log_line(reply.header("x-request-id")).await;
            assert!(line.to_string().contains("timed out"), "{line}");
        }
        assert!(gateway.upstream.requests().is_empty());

        gateway.apply(open).await;
        let reply = gateway
            .get(Protocol::Http1, "/hang", &[("x-user", "forged")])
            .await;
        reply.assert_ok();
        let forwarded = gateway.upstream.last_request();
        assert!(!forwarded.headers().contains_key("x-user"));
        assert_eq!(gateway.results("ext_authz", "failed_open"), 1);
    }
}

#[tokio::test]
async fn the_service_sees_the_start_of_a_body_and_the_upstream_all_of_it() {
    // Larger than the initial window of HTTP/2.
    const LIMIT: usize = 100 << 10;
    let (service, data) = (service().await, Bytes::from("0123456789".repeat(15_000)));
    let post = || {
        let request = Request::post("/").header(ANN.0, ANN.1);
        request.body(body(data.clone())).unwrap()
    };
    let settings = "timeout: 1m, body: { max_size: 100KiB, allow_partial: true }";
    for config in configs(&service, settings) {
        let gateway = Gateway::start(&config).await;
        for protocol in [Protocol::Http1, Protocol::Http2] {
            gateway.send(protocol, post()).await.assert_ok();
            assert!(*gateway.upstream.last_request().body() == data);
            let check = service.last_request();
            let seen = match check.uri().path() {
                "/" => check.into_body(),
                _ => attributes(&check).body.into(),
            };
            assert!(seen == data[..LIMIT]);
        }
    }

    let [config, ..] = configs(&service, "body: { max_size: 4B }");
    let gateway = Gateway::start(&config).await;
    let request = Request::post("/").body(body("12345")).unwrap();
    assert_eq!(gateway.send(Protocol::Http1, request).await.status, 413);
}
