//! The example in `docs/traffic/filters.md`, on three real nodes.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::time::Instant;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::harness::{Connection, Mesh, Node, WAIT_TIMEOUT, send_raw, until};

const GUIDE: &str = include_str!("../../../docs/traffic/filters.md");
const ORIGIN: &str = "origin: https://app.example.com\r\n";

/// Starts a server that responds to `/keys` with `keys`, and to everything else with 4 kB of text.
fn serve(keys: String) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("bound");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            let body = match head.starts_with("GET /keys") {
                true => keys.clone(),
                false => "text".repeat(1000),
            };
            let fields = "content-type: text/plain\r\nconnection: close";
            let length = body.len();
            let response =
                format!("HTTP/1.1 200 OK\r\n{fields}\r\ncontent-length: {length}\r\n\r\n{body}");
            let _ = stream.write_all(response.as_bytes());
        }
    });
    address
}

/// A key set, and the header with a token that it verifies.
fn keys_and_authorization() -> (String, String) {
    let pair = Ed25519KeyPair::generate().expect("a key");
    let public = URL_SAFE_NO_PAD.encode(pair.public_key());
    let keys = format!(r#"{{"keys":[{{"kty":"OKP","crv":"Ed25519","x":"{public}"}}]}}"#);
    let claims = r#"{"iss":"https://id.example.com","aud":"api","exp":4102444800}"#;
    let parts = [r#"{"alg":"EdDSA"}"#, claims].map(|part| URL_SAFE_NO_PAD.encode(part));
    let message = parts.join(".");
    let signature = URL_SAFE_NO_PAD.encode(pair.sign(message.as_bytes()));
    (
        keys,
        format!("authorization: Bearer {message}.{signature}\r\n"),
    )
}

/// The head of the response to a request such as `GET /`.
fn response_head(node: &Node, request: &str, headers: &str) -> String {
    let head = format!(
        "{request} HTTP/1.1\r\nhost: api.example.com\r\nconnection: close\r\n{headers}\r\n"
    );
    let response = send_raw(node.address(8080), head.as_bytes()).expect("a response");
    let text = String::from_utf8_lossy(&response);
    text.split("\r\n\r\n").next().unwrap_or_default().to_owned()
}

#[track_caller]
fn assert_response(head: &str, status: u16, header: &str) {
    let has_status = head.starts_with(&format!("HTTP/1.1 {status}"));
    assert!(has_status && head.contains(header), "{head}");
}

#[test]
fn the_example_of_the_filter_guide_works_on_every_node() {
    let (keys, authorization) = keys_and_authorization();
    let server = serve(keys);
    let example = GUIDE
        .split("```")
        .nth(1)
        .unwrap()
        .trim_start_matches("yaml");
    let example = example.replace(
        "https://id.example.com/keys",
        &format!("http://{server}/keys"),
    );
    let mesh = Mesh::start(3);
    mesh.apply(&format!(
        "{{ kind: Listener, name: web, bind: ':8080', protocol: http }}\n---\n\
         {{ kind: Cluster, name: api, endpoints: ['{server}'] }}\n---{example}"
    ));

    let allows_origin = "access-control-allow-origin: https://app.example.com";
    for node in &mesh.nodes {
        until("the token passes", || {
            response_head(node, "GET /items", &authorization).starts_with("HTTP/1.1 200")
        });
        let preflight = format!("{ORIGIN}access-control-request-method: PUT\r\n");
        let head = response_head(node, "OPTIONS /items", &preflight);
        assert!(
            head.starts_with("HTTP/1.1 20") && head.contains(allows_origin),
            "{head}"
        );
        assert_response(
            &response_head(node, "GET /items", ORIGIN),
            401,
            allows_origin,
        );
        let head = response_head(node, "GET /health", "accept-encoding: gzip\r\n");
        assert_response(&head, 200, "content-encoding: gzip");
        let head = response_head(node, "GET /chaos", &authorization);
        assert_response(&head, 503, "fault injection");
    }

    // The fault's replies are the quickest that count against the limit.
    let request = format!("GET /chaos HTTP/1.1\r\nhost: api.example.com\r\n{authorization}\r\n");
    let mut connection = Connection::open(mesh.nodes[0].address(8080)).unwrap();
    // Unlike `until`, this does not pause, which would let the bucket refill.
    let (deadline, mut is_rejected) = (Instant::now() + WAIT_TIMEOUT, false);
    while !is_rejected {
        assert!(
            Instant::now() < deadline,
            "the rate limit rejects no request"
        );
        connection.send(request.repeat(100).as_bytes()).unwrap();
        let responses: Vec<_> = (0..100)
            .map(|_| connection.read_response().unwrap())
            .collect();
        is_rejected =
            (responses.iter()).any(|it| it.status == 429 && it.header("retry-after").is_some());
    }
}
