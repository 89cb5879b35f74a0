//! TLS to upstreams: verification, client certificates, ALPN, SNI and connection reuse.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use mesh_health::{EndpointKey, Verdict};
use proxy_server::ProxyOptions;
use proxy_server::health_check::HealthChecker;
use testkit::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_rustls::rustls::HandshakeKind;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor};

use crate::harness::{Backend, Blackhole, TIMEOUT, TestProxy, config, ok};
use crate::pki::{Authority, Pair};

/// A TLS upstream that responds with "hi".
async fn tls_upstream(acceptor: TlsAcceptor) -> Backend {
    let open = move |stream| {
        let accept = acceptor.accept(stream);
        async move { accept.await.ok() }
    };
    Backend::http_over(open, |_| ok("hi")).await
}

/// A config whose cluster has these `tls` settings.
fn tls_cluster(settings: &str, backend: &Backend) -> String {
    let cluster = format!("tls: {{ {settings} }}");
    config("", &cluster, &[backend.address])
}

fn trusting(ca: &Authority) -> String {
    format!("trusted_ca: {}", ca.ca().display())
}

#[tokio::test]
async fn connects_with_tls_and_reuses_the_connection() {
    let ca = Authority::new();
    let own = ca.issue("own", &["api.example"]);
    let backend = tls_upstream(ca.server(&own, false)).await;
    let settings = format!("{}, sni: api.example", trusting(&ca));
    let proxy = TestProxy::start(&tls_cluster(&settings, &backend)).await;
    let mut client = proxy.connect().await;
    for _ in 0..3 {
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(client.response().await.text(), "hi");
    }
    assert!(backend.seen().iter().all(|seen| seen.connection == 0));
    proxy
        .wait_for_metric("cluster_upstream_cx_total", "", 1.0)
        .await;
    // The header reports the downstream scheme, not the upstream one.
    assert_eq!(backend.seen()[0].header("x-forwarded-proto"), ["http"]);
}

#[tokio::test]
async fn an_endpoint_that_fails_verification_gets_no_request() {
    let (ca, foreign) = (Authority::new(), Authority::new());
    let own = ca.issue("own", &["api.example", "spiffe://mesh/api"]);
    let backend = tls_upstream(ca.server(&own, false)).await;
    let trusting_ca = trusting(&ca);
    let mut proxy = TestProxy::start(&tls_cluster(&trusting_ca, &backend)).await;
    for (settings, status, cause) in [
        // Without a server name, the certificate must contain the IP address.
        (trusting_ca.clone(), 503, "another name"),
        (
            format!("{trusting_ca}, sni: other.example"),
            503,
            "another name",
        ),
        (
            format!("{}, sni: api.example", trusting(&foreign)),
            503,
            "not from a trusted CA",
        ),
        (
            format!("{trusting_ca}, subject_alt_names: [spiffe://mesh/db]"),
            503,
            "another name",
        ),
        (
            format!("{trusting_ca}, subject_alt_names: [spiffe://mesh/api]"),
            200,
            "",
        ),
        (
            format!("{trusting_ca}, sni: other.example, subject_alt_names: [api.example]"),
            200,
            "",
        ),
    ] {
        proxy.apply(&tls_cluster(&settings, &backend)).await;
        let response = proxy.get("/").await;
        assert_eq!(response.status, status, "{settings}");
        if status == 503 {
            let proxy_status = response.header("proxy-status").concat();
            assert!(
                proxy_status.contains("tls_certificate_error") && proxy_status.contains(cause),
                "{proxy_status}"
            );
        }
    }
    let expired = ca.issue_expired("expired", &["api.example"]);
    let backend = tls_upstream(ca.server(&expired, false)).await;
    proxy
        .apply(&tls_cluster(
            &format!("{trusting_ca}, sni: api.example"),
            &backend,
        ))
        .await;
    let response = proxy.get("/").await;
    let proxy_status = response.header("proxy-status").concat();
    assert!(
        proxy_status.contains("has expired or is not yet valid"),
        "{proxy_status}"
    );
    eventually("all five to be counted", || {
        proxy.metric("cluster_ssl_connection_error_total", "") >= 5.0
            && proxy.metric("http_downstream_rq_flags_total", "\"UF\"") == 5.0
    })
    .await;
}

#[tokio::test]
async fn an_endpoint_below_the_minimum_version_gets_no_request() {
    let ca = Authority::new();
    let own = ca.issue("own", &["api.example"]);
    let backend = tls_upstream(ca.tls12_server(&own)).await;
    let settings = format!("{}, sni: api.example", trusting(&ca));
    let mut proxy = TestProxy::start(&tls_cluster(&settings, &backend)).await;
    assert_eq!(proxy.get("/").await.text(), "hi");
    let settings = format!("{settings}, minimum_version: TLSv1_3");
    proxy.apply(&tls_cluster(&settings, &backend)).await;
    let refused = proxy.get("/").await;
    let proxy_status = refused.header("proxy-status").concat();
    assert!(
        refused.status == 503 && proxy_status.contains("tls_"),
        "{proxy_status}"
    );
    assert_eq!(backend.seen().len(), 1);
}

#[tokio::test]
async fn a_plaintext_endpoint_is_reported_as_a_tls_error() {
    let ca = Authority::new();
    let backend = Backend::with_body("hi").await;
    // A plaintext server's response to a ClientHello is not TLS.
    let plain = Backend::raw(|mut stream, _| async move {
        let _ = stream.read(&mut [0; 64]).await;
        let _ = stream.write_all(b"HTTP/1.1 400 What\r\n\r\n").await;
    })
    .await;
    let mut proxy = TestProxy::start(&tls_cluster(&trusting(&ca), &plain)).await;
    let response = proxy.get("/").await;
    let proxy_status = response.header("proxy-status").concat();
    assert!(
        response.status == 503 && proxy_status.contains("tls_protocol_error"),
        "{proxy_status}"
    );
    // Removing `tls` from the cluster leaves nothing of the old settings.
    proxy.apply(&config("", "", &[backend.address])).await;
    assert_eq!(proxy.get("/").await.text(), "hi");
}

#[tokio::test]
async fn presents_a_client_certificate() {
    let ca = Authority::new();
    let own = ca.issue("own", &["api.example"]);
    let client = ca.issue("client", &["skein.example"]);
    let backend = tls_upstream(ca.server(&own, true)).await;
    let settings = format!("{}, sni: api.example", trusting(&ca));
    let mut proxy = TestProxy::start(&tls_cluster(&settings, &backend)).await;
    let refused = proxy.get("/").await;
    assert!(matches!(refused.status, 502 | 503), "{}", refused.head);
    let settings = format!("{settings}, certificate: {}", client.yaml());
    proxy.apply(&tls_cluster(&settings, &backend)).await;
    assert_eq!(proxy.get("/").await.text(), "hi");
    let left = proxy.metric("cluster_ssl_certificate_expires_in_seconds", "client.crt");
    assert!(left > 86_400.0, "{left}");
}

#[tokio::test]
async fn uses_files_as_soon_as_they_appear() {
    let ca = Authority::new();
    let own = ca.issue("own", &["api.example"]);
    let backend = tls_upstream(ca.server(&own, false)).await;
    let late = ca.path().join("late.pem");
    let settings = format!("trusted_ca: {}, sni: api.example", late.display());
    let proxy = TestProxy::start(&tls_cluster(&settings, &backend)).await;
    let response = proxy.get("/").await;
    assert_eq!(response.status, 503, "{}", response.head);
    proxy
        .wait_for_metric("cluster_ssl_load_failed", "", 1.0)
        .await;
    let errors = proxy.server.cluster_errors();
    let error = errors.borrow()[0].clone();
    assert_eq!(&*error.name.name, "web");
    assert!(
        error.error.to_string().contains("late.pem: No such file"),
        "{error:?}"
    );
    std::fs::copy(ca.ca(), &late).unwrap();
    eventually("the error to clear", || errors.borrow().is_empty()).await;
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while proxy.get("/").await.status != 200 {
        assert!(
            tokio::time::Instant::now() < deadline,
            "the file is never read"
        );
    }
}

#[tokio::test]
async fn sessions_with_an_upstream_are_resumed() {
    let ca = Authority::new();
    let own = ca.issue("own", &["api.example"]);
    let acceptor = ca.server(&own, false);
    let resumed = Arc::<AtomicUsize>::default();
    let count = resumed.clone();
    let open = move |stream| {
        let (accept, count) = (acceptor.accept(stream), count.clone());
        async move {
            let stream = accept.await.ok()?;
            if stream.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed) {
                count.fetch_add(1, Ordering::Relaxed);
            }
            Some(stream)
        }
    };
    let response = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    let backend = Backend::http_over(open, |_| response.to_vec()).await;
    let settings = format!("{}, sni: api.example", trusting(&ca));
    let proxy = TestProxy::start(&tls_cluster(&settings, &backend)).await;
    for _ in 0..4 {
        assert_eq!(proxy.get("/").await.status, 200);
    }
    assert_eq!(resumed.load(Ordering::Relaxed), 3);
}

/// A server that sends `response` over TLS, then `raw` directly on the socket, and closes without
/// `close_notify`.
async fn closing_abruptly(ca: &Authority, response: String, raw: &'static [u8]) -> Backend {
    let acceptor = ca.server(&ca.issue("own", &["127.0.0.1"]), false);
    Backend::raw(move |stream, _| {
        let (accept, response) = (acceptor.accept(stream), response.clone());
        async move {
            let mut stream = accept.await.unwrap();
            let _ = stream.read(&mut [0; 1024]).await;
            stream.write_all(response.as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
            let (mut socket, _) = stream.into_inner();
            socket.write_all(raw).await.unwrap();
            socket.shutdown().await.unwrap();
        }
    })
    .await
}

#[tokio::test]
async fn a_response_without_a_length_may_end_without_close_notify() {
    let (ca, body) = (Authority::new(), "0123456789".repeat(100_000));
    let backend = closing_abruptly(&ca, format!("HTTP/1.0 200 OK\r\n\r\n{body}"), b"").await;
    let proxy = TestProxy::start(&tls_cluster(&trusting(&ca), &backend)).await;
    assert!(proxy.get("/").await.text() == body);
    let client = crate::http2::Client::connect(proxy.address("edge")).await;
    assert!(client.get("/").await.text() == body);
}

#[tokio::test]
async fn a_truncated_response_is_not_forwarded_as_complete() {
    for (rest, raw) in [
        ("content-length: 8\r\n\r\nhalf", &b""[..]),
        ("transfer-encoding: chunked\r\n\r\n4\r\nhalf\r\n", b""),
        // No framing, but the connection ends within a TLS record.
        ("\r\nhalf", b"\x17\x03\x03\x00\x40abc"),
    ] {
        let ca = Authority::new();
        let backend = closing_abruptly(&ca, format!("HTTP/1.1 200 OK\r\n{rest}"), raw).await;
        let proxy = TestProxy::start(&tls_cluster(&trusting(&ca), &backend)).await;
        let mut client = proxy.connect().await;
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert!(client.try_response().await.is_none(), "{rest}");
        proxy
            .wait_for_metric("http_downstream_rq_flags_total", "\"UC\"", 1.0)
            .await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_pinned_certificate_is_trusted_without_a_ca_or_a_name() {
    let ca = Authority::new();
    let own = ca.issue_expired("own", &[]);
    let provider = tokio_rustls::rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
    let sha256 = provider.tls13().unwrap().common.hash_provider;
    let digest = sha256.hash(&own.read().0[0]);
    let pin: Vec<_> = digest
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02X}"))
        .collect();
    let settings = format!("pinned_sha256: ['{}']", pin.join(":"));
    let pinned = tls_upstream(ca.server(&own, false)).await;
    let mut proxy = TestProxy::start(&tls_cluster(&settings, &pinned)).await;
    assert_eq!(proxy.get("/").await.text(), "hi");
    let probed = format!("tls: {{ {settings} }}\nprobe: {{ http: /, every: 50ms }}");
    wait_for_verdict(Verdict::Healthy, &probed, &pinned).await;

    let other = tls_upstream(ca.server(&ca.issue("other", &["127.0.0.1"]), false)).await;
    proxy.apply(&tls_cluster(&settings, &other)).await;
    let refused = proxy.get("/").await;
    let proxy_status = refused.header("proxy-status").concat();
    assert!(
        refused.status == 503 && proxy_status.contains("tls_certificate_error"),
        "{proxy_status}"
    );
    assert!(other.seen().is_empty());
}

#[tokio::test]
async fn an_unusable_file_is_reported_while_the_previous_settings_serve() {
    let ca = Authority::new();
    let own = ca.issue("own", &["127.0.0.1"]);
    let backend = tls_upstream(ca.server(&own, false)).await;
    let good = tls_cluster(&trusting(&ca), &backend);
    let mut proxy = TestProxy::start(&good).await;
    let errors = proxy.server.cluster_errors();
    let der = ca.path().join("ca.der");
    std::fs::write(&der, &own.read().0[0]).unwrap();
    let mismatched = Pair {
        key: ca.issue("other", &["a.example"]).key,
        ..own
    };
    let typo = ca.path().join("typo.pem");
    for (settings, cause) in [
        (format!("trusted_ca: {}", typo.display()), "No such file"),
        (
            format!("trusted_ca: {}", der.display()),
            "`openssl x509 -inform DER",
        ),
        (
            format!("{}, certificate: {}", trusting(&ca), mismatched.yaml()),
            "does not match",
        ),
    ] {
        assert!(errors.borrow().is_empty());
        proxy.apply(&tls_cluster(&settings, &backend)).await;
        let error = errors.borrow()[0].error.to_string();
        assert!(error.contains(cause), "{error}");
        assert_eq!(proxy.get("/").await.text(), "hi");
        proxy.apply(&good).await;
    }
    proxy
        .apply(&tls_cluster(
            &format!("trusted_ca: {}", typo.display()),
            &backend,
        ))
        .await;
    proxy.apply("kind: Defaults\nname: default\n").await;
    assert!(errors.borrow().is_empty());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_http2_cluster_requires_h2_in_alpn() {
    let ca = Authority::new();
    let own = ca.issue("own", &["api.example"]);
    let tls = format!("http: h2\ntls: {{ {}, sni: api.example }}", trusting(&ca));
    let agrees = ca.server_with_alpn(&own, &["h2"]);
    let backend = Backend::raw(move |stream, _| {
        let accept = agrees.accept(stream);
        async move {
            let stream = accept.await.unwrap();
            let mut connection = h2::server::handshake(stream).await.unwrap();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                assert_eq!(request.version(), http::Version::HTTP_2);
                assert_eq!(request.uri().scheme_str(), Some("https"));
                respond
                    .send_response(http::Response::new(()), true)
                    .unwrap();
            }
        }
    })
    .await;
    let mut proxy = TestProxy::start(&config("", &tls, &[backend.address])).await;
    assert_eq!(proxy.get("/").await.status, 200);
    // An endpoint that does not negotiate HTTP/2 may not support it.
    let silent = tls_upstream(ca.server(&own, false)).await;
    proxy.apply(&config("", &tls, &[silent.address])).await;
    let response = proxy.get("/").await;
    let proxy_status = response.header("proxy-status").concat();
    assert!(
        response.status == 503
            && proxy_status.contains("does not support the configured HTTP version"),
        "{proxy_status}"
    );
}

#[tokio::test]
async fn an_auto_cluster_negotiates_the_http_version() {
    let ca = Authority::new();
    let own = ca.issue("own", &["api.example"]);
    let agrees = ca.server_with_alpn(&own, &["h2", "http/1.1"]);
    let new = Backend::raw(move |stream, number| {
        let accept = agrees.accept(stream);
        async move {
            let Ok(stream) = accept.await else { return };
            let mut connection = h2::server::handshake(stream).await.unwrap();
            while let Some(Ok((_request, mut respond))) = connection.accept().await {
                let response = http::Response::new(());
                let mut body = respond.send_response(response, false).unwrap();
                body.send_data(format!("h2 {number}").into(), true).unwrap();
            }
        }
    })
    .await;
    let tls = format!("tls: {{ {}, sni: api.example }}", trusting(&ca));
    let mut proxy =
        TestProxy::start(&config("", &format!("http: auto\n{tls}"), &[new.address])).await;
    let mut client = proxy.connect().await;
    for _ in 0..3 {
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(client.response().await.text(), "h2 0");
    }
    proxy
        .wait_for_metric("cluster_upstream_cx_total", "", 1.0)
        .await;
    // An endpoint that negotiates nothing or HTTP/1.1 gets HTTP/1.1, also for concurrent requests.
    for acceptor in [
        ca.server(&own, false),
        ca.server_with_alpn(&own, &["http/1.1"]),
    ] {
        let old = tls_upstream(acceptor).await;
        proxy
            .apply(&config("", &format!("http: auto\n{tls}"), &[old.address]))
            .await;
        let mut client = proxy.connect().await;
        for _ in 0..3 {
            client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
            assert_eq!(client.response().await.text(), "hi");
        }
        assert!(old.seen().iter().all(|seen| seen.connection == 0));
        let client = crate::http2::Client::connect(proxy.address("edge")).await;
        let mut responses = Vec::new();
        for _ in 0..20 {
            let request = crate::http2::request_to("GET", "/");
            responses.push(client.start(request, true).await.0);
        }
        for response in responses {
            assert_eq!(
                crate::http2::read_response(response).await.unwrap().text(),
                "hi"
            );
        }
    }
}

/// Waits until the health check of a cluster with these settings reaches this verdict.
async fn wait_for_verdict(expected: Verdict, cluster: &str, backend: &Backend) {
    let compiled = crate::harness::compiled(&config("", cluster, &[backend.address]));
    let cluster = compiled.clusters.values().next().unwrap();
    let key = EndpointKey {
        cluster: "default/web".into(),
        address: backend.address,
    };
    let mut checker = HealthChecker::new();
    checker.assign([(key, cluster.probe.clone().unwrap())].into());
    let reports = checker.reports();
    eventually("a verdict", || {
        let reports = reports.borrow();
        let verdicts = reports.get("default/web").map(|report| &report.verdicts);
        verdicts.and_then(|v| v.get(&backend.address)).copied() == Some(expected)
    })
    .await;
}

#[tokio::test]
async fn health_checks_use_tls() {
    let (ca, foreign) = (Authority::new(), Authority::new());
    let own = ca.issue("own", &["127.0.0.1"]);
    let backend = tls_upstream(ca.server(&own, false)).await;
    for (trusted, expected) in [(&ca, Verdict::Healthy), (&foreign, Verdict::Unhealthy)] {
        let cluster = format!(
            "tls: {{ {} }}\nprobe: {{ http: /, every: 50ms, unhealthy_after: 1, healthy_after: 1 }}",
            trusting(trusted)
        );
        wait_for_verdict(expected, &cluster, &backend).await;
    }
}

#[tokio::test]
async fn a_tcp_health_check_needs_no_server_name_with_auto_sni() {
    let ca = Authority::new();
    let backend = tls_upstream(ca.server(&ca.issue("own", &["api.example"]), false)).await;
    let tls = format!("tls: {{ {}, auto_sni: true }}", trusting(&ca));
    let cluster = format!("{tls}\nprobe: {{ tcp: true, every: 50ms }}");
    wait_for_verdict(Verdict::Healthy, &cluster, &backend).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn closing_an_idle_connection_sends_close_notify() {
    let ca = Authority::new();
    let own = ca.issue("own", &["api.example"]);
    let acceptor = ca.server(&own, false);
    let (ended, mut ends) = mpsc::channel(8);
    let backend = Backend::raw(move |stream, _| {
        let (accept, ended) = (acceptor.accept(stream), ended.clone());
        async move {
            let mut stream = accept.await.unwrap();
            loop {
                let mut buffer = [0; 4096];
                match stream.read(&mut buffer).await {
                    // Without `close_notify` this would be an error.
                    Ok(0) => return ended.try_send(Ok(())).unwrap(),
                    Ok(_) => stream.write_all(&ok("hi")).await.unwrap(),
                    Err(error) => return ended.try_send(Err(error.to_string())).unwrap(),
                }
            }
        }
    })
    .await;
    let settings = format!("{}, sni: api.example", trusting(&ca));
    let mut proxy = TestProxy::start(&tls_cluster(&settings, &backend)).await;
    assert_eq!(proxy.get("/").await.text(), "hi");
    // Removing the endpoint closes its idle connections.
    let other = Backend::with_body("other").await;
    proxy.apply(&config("", "", &[other.address])).await;
    assert_eq!(ends.recv().await, Some(Ok(())));
    // A connection that has reached its request limit.
    let single_use = "\nconnections: { max_requests_per_connection: 1 }";
    let cluster = format!("tls: {{ {settings} }}{single_use}");
    proxy.apply(&config("", &cluster, &[backend.address])).await;
    assert_eq!(proxy.get("/").await.text(), "hi");
    assert_eq!(ends.recv().await, Some(Ok(())));
    // A connection that has reached its idle timeout.
    let cluster = format!("tls: {{ {settings} }}\nidle_timeout: 20ms");
    proxy.apply(&config("", &cluster, &[backend.address])).await;
    assert_eq!(proxy.get("/").await.text(), "hi");
    assert_eq!(ends.recv().await, Some(Ok(())));
}

#[tokio::test]
async fn tls_on_both_sides_carries_large_bodies() {
    let ca = Authority::new();
    let own = ca.issue("own", &["api.example", "edge.example"]);
    let acceptor = ca.server(&own, false);
    let open = move |stream| {
        let accept = acceptor.accept(stream);
        async move { accept.await.ok() }
    };
    let backend = Backend::http_over(open, |seen| {
        let mut response = format!(
            "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n",
            seen.body.len()
        );
        response.push_str(std::str::from_utf8(&seen.body).unwrap());
        response.into_bytes()
    })
    .await;
    let settings = format!("{}, sni: api.example", trusting(&ca));
    let both = |own: &Pair| {
        let tls = format!("protocol: http\ntls: {{ certificates: [{}] }}", own.yaml());
        tls_cluster(&settings, &backend).replace("protocol: http", &tls)
    };
    let proxy = TestProxy::start(&both(&own)).await;
    let edge = proxy.address("edge");
    let mut client = crate::pki::connect(ca.client(None), edge, "edge.example").await;
    let body = "0123456789".repeat(300_000);
    let head = format!(
        "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    for _ in 0..2 {
        client.send(&head).await;
        client.send(&body).await;
        assert_eq!(client.response().await.text(), body);
    }
}

#[tokio::test]
async fn auto_sni_uses_the_host_of_each_request() {
    let ca = Authority::new();
    // The certificate covers both names, but each name still has its own connections.
    let own = ca.issue("own", &["one.example", "two.example"]);
    for http in ["h1", "auto"] {
        let alpn: &[&str] = if http == "h1" { &[] } else { &["h2"] };
        let acceptor = ca.server_with_alpn(&own, alpn);
        let backend = Backend::raw(move |stream, number| {
            let accept = acceptor.accept(stream);
            async move {
                let Ok(mut stream) = accept.await else { return };
                let name = stream.get_ref().1.server_name().map(str::to_owned);
                let text = format!("{number} {}", name.unwrap_or_default());
                if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
                    let mut connection = h2::server::handshake(stream).await.unwrap();
                    while let Some(Ok((_request, mut respond))) = connection.accept().await {
                        let response = http::Response::new(());
                        let mut body = respond.send_response(response, false).unwrap();
                        body.send_data(text.clone().into(), true).unwrap();
                    }
                    return;
                }
                let mut buffer = [0; 4096];
                while let Ok(1..) = stream.read(&mut buffer).await {
                    stream.write_all(&ok(&text)).await.unwrap();
                }
            }
        })
        .await;
        let cluster = format!("http: {http}\ntls: {{ {}, auto_sni: true }}", trusting(&ca));
        let proxy = TestProxy::start(&config("", &cluster, &[backend.address])).await;
        let mut client = proxy.connect().await;
        for (host, response) in [
            ("one.example", "0 one.example"),
            ("two.example:8443", "1 two.example"),
            ("ONE.example", "0 one.example"),
            ("two.example", "1 two.example"),
        ] {
            client
                .send(&format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n"))
                .await;
            assert_eq!(client.response().await.text(), response, "{http}");
        }
        // An endpoint whose certificate lacks the name gets no request.
        client
            .send("GET / HTTP/1.1\r\nhost: three.example\r\n\r\n")
            .await;
        assert_eq!(client.response().await.status, 503, "{http}");
    }
}

/// Otherwise any client could get healthy endpoints ejected.
#[tokio::test]
async fn an_invented_host_does_not_count_against_the_endpoint() {
    let ca = Authority::new();
    let own = ca.issue("own", &["api.example"]);
    for http in ["h1", "auto"] {
        let backend = tls_upstream(ca.server(&own, false)).await;
        let cluster = format!(
            "http: {http}\ntls: {{ {}, auto_sni: true }}\n\
             outlier: {{ consecutive_5xx: 1 }}\npanic_threshold: 0",
            trusting(&ca)
        );
        let proxy = TestProxy::start(&config("", &cluster, &[backend.address])).await;
        for _ in 0..4 {
            for (host, status) in [("made-up.example", 503), ("api.example", 200)] {
                let mut client = proxy.connect().await;
                client
                    .send(&format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n"))
                    .await;
                assert_eq!(client.response().await.status, status, "{http}, {host}");
            }
        }
        assert_eq!(proxy.outliers_detected(), 0.0);
    }
}

/// An HTTP/2 upstream for `api.example`. For any other server name it stalls and signals on the
/// channel.
async fn silent_on_unknown_sni(ca: &Authority, sender: mpsc::Sender<()>) -> Backend {
    let own = ca.issue("own", &["api.example"]);
    let known = ca.server_with_alpn(&own, &["h2"]).config().clone();
    Backend::raw(move |stream, _| {
        let (known, sender) = (known.clone(), sender.clone());
        async move {
            let hello = LazyConfigAcceptor::new(Acceptor::default(), stream);
            let hello = hello.await.unwrap();
            if hello.client_hello().server_name() != Some("api.example") {
                sender.send(()).await.unwrap();
                return std::future::pending().await;
            }
            let stream = hello.into_stream(known).await.unwrap();
            let mut connection = h2::server::handshake(stream).await.unwrap();
            while let Some(Ok((_request, mut respond))) = connection.accept().await {
                let response = http::Response::new(());
                respond.send_response(response, true).unwrap();
            }
        }
    })
    .await
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_stalled_handshake_for_an_invented_host_does_not_count_against_the_endpoint() {
    let ca = Authority::new();
    let (sender, mut unknown_sni) = mpsc::channel(64);
    let backend = silent_on_unknown_sni(&ca, sender).await;
    let cluster = format!(
        "http: h2\nconnect_timeout: 100ms\ntls: {{ {}, auto_sni: true }}\n\
         outlier: {{ consecutive_5xx: 1 }}\npanic_threshold: 0",
        trusting(&ca)
    );
    let proxy = TestProxy::start(&config("", &cluster, &[backend.address])).await;
    let mut clients = Vec::new();
    for _ in 0..8 {
        let mut client = proxy.connect().await;
        client
            .send("GET / HTTP/1.1\r\nhost: made-up.example\r\n\r\n")
            .await;
        clients.push(client);
    }
    for client in &mut clients {
        assert_eq!(client.response().await.status, 503);
    }
    unknown_sni.recv().await.unwrap();
    assert_eq!(proxy.outliers_detected(), 0.0);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_unreachable_endpoint_is_blamed_whatever_the_server_name() {
    let gone = Blackhole::new().await;
    let ca = Authority::new();
    let cluster = format!(
        "connect_timeout: 100ms\ntls: {{ {}, auto_sni: true }}\noutlier: {{ consecutive_5xx: 1 }}",
        trusting(&ca)
    );
    let proxy = TestProxy::start(&config("retry: { times: 0 }", &cluster, &[gone.address])).await;
    let response = proxy.get("/").await;
    assert_eq!(response.status, 503);
    assert!(response.header("proxy-status")[0].contains("error=connection_timeout"));
    eventually("an outlier", || proxy.outliers_detected() == 1.0).await;
}

/// An endpoint with a connection for another name is healthy.
#[tokio::test]
async fn endpoints_with_different_names_are_not_ejected() {
    let ca = Authority::new();
    let names = ["a.example", "b.example"];
    let mut backends = Vec::new();
    for name in names {
        let own = ca.issue(name, &[name]);
        backends.push(tls_upstream(ca.server(&own, false)).await);
    }
    let cluster = format!(
        "tls: {{ {}, auto_sni: true }}\noutlier: {{ consecutive_5xx: 1 }}\npanic_threshold: 0",
        trusting(&ca)
    );
    let options = ProxyOptions {
        workers: 1,
        ..ProxyOptions::default()
    };
    let addresses = [backends[0].address, backends[1].address];
    let proxy = TestProxy::start_with(options, &config("", &cluster, &addresses)).await;
    let status_for = async |name: &str| {
        let mut client = proxy.connect().await;
        client
            .send(&format!("GET / HTTP/1.1\r\nhost: {name}\r\n\r\n"))
            .await;
        client.response().await.status
    };
    let deadline = Instant::now() + TIMEOUT;
    for name in names {
        while status_for(name).await != 200 {
            assert!(Instant::now() < deadline, "no endpoint serves {name}");
        }
    }
    for _ in 0..8 {
        for name in names {
            status_for(name).await;
        }
    }
    assert_eq!(proxy.outliers_detected(), 0.0);
}

/// A name that another endpoint serves was not invented.
#[tokio::test]
async fn ejects_an_endpoint_that_lacks_a_name_that_another_serves() {
    let ca = Authority::new();
    let own = ca.issue("own", &["api.example"]);
    let stale = ca.issue("stale", &["old.example"]);
    let good = tls_upstream(ca.server(&own, false)).await;
    let broken = tls_upstream(ca.server(&stale, false)).await;
    let cluster = format!(
        "tls: {{ {}, auto_sni: true }}\noutlier: {{ consecutive_5xx: 1 }}\npanic_threshold: 0",
        trusting(&ca)
    );
    let proxy = TestProxy::start(&config("", &cluster, &[good.address, broken.address])).await;
    let ejected = "cluster_outlier_detection_ejections_enforced_total";
    let deadline = Instant::now() + TIMEOUT;
    while proxy.metric(ejected, "") != 1.0 {
        assert!(Instant::now() < deadline, "no endpoint was ejected");
        let mut client = proxy.connect().await;
        client
            .send("GET / HTTP/1.1\r\nhost: api.example\r\n\r\n")
            .await;
        client.response().await;
    }
}

#[tokio::test]
async fn a_request_does_not_wait_for_a_connection_to_another_host() {
    let ca = Authority::new();
    let (sender, mut unknown_sni) = mpsc::channel(1);
    let backend = silent_on_unknown_sni(&ca, sender).await;
    let cluster = format!(
        "http: h2\nconnect_timeout: 60s\ntls: {{ {}, auto_sni: true }}",
        trusting(&ca)
    );
    let options = ProxyOptions {
        workers: 1,
        ..ProxyOptions::default()
    };
    let proxy = TestProxy::start_with(options, &config("", &cluster, &[backend.address])).await;
    let mut stuck = proxy.connect().await;
    stuck
        .send("GET / HTTP/1.1\r\nhost: made-up.example\r\n\r\n")
        .await;
    unknown_sni.recv().await.unwrap();
    let mut client = proxy.connect().await;
    client
        .send("GET / HTTP/1.1\r\nhost: api.example\r\n\r\n")
        .await;
    assert_eq!(client.response().await.status, 200);
}

#[tokio::test]
async fn a_grpc_health_check_uses_tls() {
    let ca = Authority::new();
    let own = ca.issue("own", &["api.example"]);
    for (status, alpn, expected) in [
        (1, "h2", Verdict::Healthy),
        (2, "h2", Verdict::Unhealthy),
        (1, "http/1.1", Verdict::Unhealthy),
    ] {
        let acceptor = ca.server_with_alpn(&own, &[alpn]);
        let backend = Backend::raw(move |stream, _| {
            let accept = acceptor.accept(stream);
            async move {
                let Ok(stream) = accept.await else { return };
                let Ok(mut connection) = h2::server::handshake(stream).await else {
                    return;
                };
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
                    assert_eq!(request.uri().scheme_str(), Some("https"));
                    let response =
                        http::Response::builder().header("content-type", "application/grpc");
                    let response = response.body(()).unwrap();
                    let mut body = respond.send_response(response, false).unwrap();
                    let message = vec![0, 0, 0, 0, 2, 8, status];
                    body.send_data(message.into(), false).unwrap();
                    let trailers = [("grpc-status", "0")];
                    body.send_trailers(crate::http2::fields(&trailers)).unwrap();
                }
            }
        })
        .await;
        let cluster = format!(
            "tls: {{ {}, auto_sni: true, alpn: [http/1.1] }}\n\
             probe: {{ grpc: shop, host: api.example, every: 50ms, unhealthy_after: 1, healthy_after: 1 }}",
            trusting(&ca)
        );
        wait_for_verdict(expected, &cluster, &backend).await;
    }
}

const OK_AND_CLOSE: &[u8] = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";

/// Sends requests for `hosts` to `backend` and to an endpoint that serves only `a.example`.
async fn beside_a_healthy_endpoint(ca: &Authority, backend: &Backend, hosts: &[&str]) -> TestProxy {
    let healthy = tls_upstream(ca.server(&ca.issue("healthy", &["a.example"]), false)).await;
    let cluster = format!(
        "tls: {{ {}, auto_sni: true }}\noutlier: {{ consecutive_5xx: 1 }}\n\
         panic_threshold: 0\nbalance: round_robin",
        trusting(ca)
    );
    let addresses = [healthy.address, backend.address];
    let options = ProxyOptions {
        workers: 1,
        ..ProxyOptions::default()
    };
    let yaml = config("retry: { times: 0 }", &cluster, &addresses);
    let proxy = TestProxy::start_with(options, &yaml).await;
    for host in hosts.iter().flat_map(|host| [host; 2]) {
        let request = format!("GET / HTTP/1.1\r\nhost: {host}.example\r\n\r\n");
        let mut client = proxy.connect().await;
        client.send(&request).await;
        client.response().await;
    }
    proxy
}

#[tokio::test]
async fn a_quiet_endpoint_is_not_blamed_for_a_name_that_it_lacks() {
    let ca = Authority::new();
    let acceptor = ca.server(&ca.issue("own", &["b.example"]), false);
    let open = move |stream| {
        let accept = acceptor.accept(stream);
        async move { accept.await.ok() }
    };
    let quiet = Backend::http_over(open, |_| OK_AND_CLOSE.to_vec()).await;
    beside_a_healthy_endpoint(&ca, &quiet, &["b", "a", "a", "b"]).await;
    assert_eq!(quiet.seen().len(), 2);
}

#[tokio::test]
async fn an_older_connection_does_not_excuse_a_failure_for_a_served_name() {
    let ca = Authority::new();
    let acceptor = ca.server(&ca.issue("own", &["a.example", "b.example"]), false);
    let handshakes = AtomicUsize::new(0);
    let open = move |stream| {
        let is_working = handshakes.fetch_add(1, Ordering::Relaxed) < 3;
        let accept = is_working.then(|| acceptor.accept(stream));
        async move { accept?.await.ok() }
    };
    let failing = Backend::http_over(open, |seen| match seen.header("host")[0] {
        "b.example" => ok(""),
        _ => OK_AND_CLOSE.to_vec(),
    })
    .await;
    let proxy = beside_a_healthy_endpoint(&ca, &failing, &["a", "b", "a", "a"]).await;
    let ejected = "cluster_outlier_detection_ejections_enforced_total";
    proxy.wait_for_metric(ejected, "", 1.0).await;
}
