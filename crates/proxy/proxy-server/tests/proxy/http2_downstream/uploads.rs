//! Uploads in very short frames, and uploads that are still in flight when the response is sent.

use std::sync::Arc;

use h2::server;
use tokio::process::Command;
use tokio::sync::Semaphore;

use crate::harness::{TestProxy, config};
use crate::http2::{
    ACK, Call, DATA, END_HEADERS, END_STREAM, Frame, GET, HEADERS, PING, Raw, SETTINGS, block,
    read_all, send_text, upstream,
};
use crate::pki::Authority;

fn post(stream: u32, path: &str) -> Frame {
    let fields = [(":method", "POST"), GET[1], GET[2], (":path", path)];
    Frame::new(HEADERS, END_HEADERS, stream, &block(&fields))
}

#[tokio::test]
async fn one_byte_frames_wait_for_a_stalled_upstream() {
    const BYTES: usize = 200_000;
    let gate = Arc::new(Semaphore::new(0));
    let entry = gate.clone();
    let backend = upstream(
        server::Builder::new(),
        move |(request, respond): Call, _| {
            let entry = entry.clone();
            async move {
                entry.acquire().await.unwrap().forget();
                let (body, _) = read_all(&mut request.into_body()).await.unwrap();
                send_text(respond, (body == super::pattern(BYTES)).to_string());
            }
        },
    )
    .await;
    let proxy = TestProxy::start(&config("", "http: h2", &[backend.address])).await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    raw.send(&[Frame::new(SETTINGS, ACK, 0, &[]), post(1, "/")])
        .await;
    let bytes = super::pattern(BYTES).into_iter();
    let frames: Vec<_> = bytes.map(|byte| Frame::new(DATA, 0, 1, &[byte])).collect();
    raw.send(&frames).await;
    assert!(raw.round_trip().await);
    gate.add_permits(1);
    raw.send(&[Frame::new(DATA, END_STREAM, 1, &[])]).await;
    assert_eq!(raw.until(DATA).await.unwrap().payload, b"true");
}

/// The paths of [`early_replies`], and their statuses.
const EARLY: [(&str, u16); 6] = [
    ("/small", 413),
    ("/denied", 403),
    ("/moved", 301),
    ("/fine", 200),
    ("/unrouted", 404),
    ("/down", 503),
];

fn early_replies(listener: &str) -> String {
    let down = crate::harness::fresh_address();
    format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n{listener}\n\
         ---\nkind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes:\n\
         - {{ match: {{ path_prefix: /small }}, to: web, max_request_body: 1KiB }}\n\
         - {{ match: {{ path_prefix: /denied }}, respond: {{ status: 403, body: denied }} }}\n\
         - {{ match: {{ path_prefix: /moved }}, redirect: {{ path: /new, code: 301 }} }}\n\
         - {{ match: {{ path_prefix: /fine }}, respond: {{ status: 200, body: fine }} }}\n\
         - {{ match: {{ path_prefix: /down }}, to: web }}\n\
         ---\nkind: Cluster\nname: web\nendpoints: [\"{down}\"]\n"
    )
}

#[tokio::test]
async fn an_upload_may_be_finished_after_a_local_reply() {
    let proxy = TestProxy::start(&early_replies("")).await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    // A 2xx is sent only after the upload.
    let errors = EARLY.into_iter().filter(|(_, status)| *status >= 300);
    for (stream, (path, _)) in (1..).step_by(2).zip(errors) {
        let data = Frame::new(DATA, 0, stream, &[0; 2000]);
        raw.send(&[post(stream, path), data.clone()]).await;
        while raw.next().await.unwrap().flags & END_STREAM == 0 {}
        let end = Frame::new(DATA, END_STREAM, stream, &[]);
        raw.send(&[data, end, Frame::new(PING, 0, 0, &[0; 8])])
            .await;
        assert_eq!(raw.next().await.unwrap().kind, PING, "{path}");
    }
}

/// curl 7.88 reports error 92 instead of the status if the stream is reset while it is sending.
#[tokio::test]
async fn curl_shows_a_local_reply_to_a_large_upload() {
    let version = Command::new("curl").arg("--version").output().await;
    if !version.is_ok_and(|it| String::from_utf8_lossy(&it.stdout).contains("HTTP2")) {
        testkit::skip("there is no curl with HTTP/2 in PATH");
        return;
    }
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let proxy = TestProxy::start(&early_replies(&format!(
        "tls: {{ certificates: [{}] }}",
        own.yaml()
    )))
    .await;
    let file = ca.path().join("upload");
    std::fs::write(&file, vec![0; 20_000_000]).unwrap();
    for (path, status) in EARLY {
        let mut curl = Command::new("curl");
        curl.args([
            "-q",
            "-sS",
            "--http2",
            "--noproxy",
            "*",
            "-m",
            "20",
            "-o",
            "/dev/null",
        ]);
        curl.args(["-w", "%{http_version} %{http_code}", "--cacert"])
            .arg(ca.ca());
        curl.arg("--data-binary")
            .arg(format!("@{}", file.display()));
        curl.arg("--connect-to")
            .arg(format!("::{}", proxy.address("edge")));
        curl.arg(format!("https://a.example{path}"));
        let output = curl.output().await.expect("curl to be installed");
        assert!(output.status.success(), "{path}: {output:?}");
        assert_eq!(
            String::from_utf8(output.stdout).unwrap(),
            format!("2 {status}")
        );
    }
}
