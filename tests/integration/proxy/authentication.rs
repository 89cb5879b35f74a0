//! The authentication filters on a real node: `skein hash`, and keys that survive a restart.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};

use crate::harness::{Mesh, real_timeouts, request, skein, skein_with_input, until};

fn config(filters: &str) -> String {
    format!(
        "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n---\n\
         kind: VirtualHost\nname: api\ndomains: [\"*\"]\nfilters: {filters}\n\
         routes: [{{ respond: {{ status: 200 }} }}]\n"
    )
}

fn status(mesh: &Mesh, headers: &str) -> Option<u16> {
    let head = format!("GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n{headers}\r\n\r\n");
    let response = request(mesh.nodes[0].address(8080), &head);
    response.ok().map(|response| response.status)
}

/// Starts a server that responds to one request and then stops, and returns its URL.
fn serve_once(body: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}/keys", listener.local_addr().expect("bound"));
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("a connection");
        let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
        lines.find(String::is_empty).expect("a request head");
        let length = body.len();
        write!(
            stream,
            "HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}"
        )
        .expect("sent");
    });
    url
}

#[test]
fn the_filters_accept_what_skein_hash_prints() {
    let hash = skein_with_input(&["hash", "password", "--cost", "4"], b"secret\n")
        .ok()
        .stdout;
    let generated = skein(&["hash", "api-key", "--generate", "-o", "json"])
        .ok()
        .json();
    let key = generated["key"].as_str().expect("a key");
    let again = skein_with_input(&["hash", "api-key", "-o", "json"], key.as_bytes()).ok();
    assert_eq!(again.json()["hash"], generated["hash"]);

    let mesh = Mesh::start(1);
    mesh.apply(&config(&format!(
        "[{{ api_key: {{ keys: {{ billing: {} }} }} }}, {{ basic_auth: {{ users: {{ ann: '{}' }} }} }}]",
        generated["hash"],
        hash.trim_end()
    )));
    let send = |key: &str, login: &str| {
        let login = STANDARD.encode(login);
        status(
            &mesh,
            &format!("x-api-key: {key}\r\nauthorization: Basic {login}"),
        )
    };
    assert_eq!(send(key, "ann:secret"), Some(200));
    assert_eq!(send(key, "ann:wrong"), Some(401));
    assert_eq!(send("wrong", "ann:secret"), Some(401));
}

#[test]
fn tokens_are_verified_after_a_restart_while_the_key_server_is_down() {
    real_timeouts();
    let pair = Ed25519KeyPair::generate().expect("a key");
    let public = URL_SAFE_NO_PAD.encode(pair.public_key());
    let keys = format!(r#"{{"keys":[{{"kty":"OKP","crv":"Ed25519","x":"{public}"}}]}}"#);
    let message = [r#"{"alg":"EdDSA"}"#, "{}"]
        .map(|part| URL_SAFE_NO_PAD.encode(part))
        .join(".");
    let signature = URL_SAFE_NO_PAD.encode(pair.sign(message.as_bytes()));
    let header = format!("authorization: Bearer {message}.{signature}");

    let url = serve_once(keys);
    let mut mesh = Mesh::start(1);
    mesh.apply(&config(&format!(
        "[{{ jwt: {{ jwks: {{ url: '{url}', timeout: 1m }} }} }}]"
    )));
    until("the token passes", || status(&mesh, &header) == Some(200));
    until("the keys are saved", || {
        let files = std::fs::read_dir(mesh.nodes[0].data.join("filters/jwks"));
        let mut paths = files
            .into_iter()
            .flatten()
            .flatten()
            .map(|file| file.path());
        paths.any(|path| path.extension().is_some_and(|it| it == "json"))
    });

    mesh.nodes[0].kill();
    mesh.nodes[0].start();
    until("the proxy serves again", || {
        status(&mesh, "x-a: b") == Some(401)
    });
    assert_eq!(status(&mesh, &header), Some(200));
}
