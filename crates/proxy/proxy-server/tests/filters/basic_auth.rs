//! Tests of `basic_auth` through the proxy.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;

use crate::support::{Gateway, PROTOCOLS, Protocol, with_filters};

const GUIDE: &str = include_str!("../../../../../docs/traffic/filters/basic-auth.md");
const UNAUTHENTICATED: u16 = 16;

fn basic(login: &str) -> String {
    format!("Basic {}", STANDARD.encode(login))
}

fn config(password: &str, fields: &str) -> String {
    let hash = bcrypt::hash(password, 4).unwrap();
    with_filters(&format!(
        "[{{ basic_auth: {{ users: 'ann:{hash}', {fields} }} }}]"
    ))
}

#[tokio::test]
async fn the_guide_admits_its_user_and_challenges_a_client_without_credentials() {
    let gateway = Gateway::from_guide(GUIDE).await;
    let login = basic("ann:correct horse");
    for protocol in PROTOCOLS {
        let headers = [("authorization", &*login), ("x-user", "root")];
        gateway.get(protocol, "/", &headers).await.assert_ok();
        assert_eq!(gateway.upstream.last_header("x-user"), ["ann"]);
        assert!(gateway.upstream.last_header("authorization").is_empty());

        let reply = gateway.get(protocol, "/", &[]).await;
        reply.assert_rejected(protocol, 401, UNAUTHENTICATED);
        assert_eq!(
            reply.header("www-authenticate"),
            r#"Basic realm="Staff", charset="UTF-8""#
        );
    }
    assert_eq!(gateway.results("basic_auth", "allowed"), 3);
    assert_eq!(gateway.results("basic_auth", "denied"), 3);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn only_the_log_tells_an_unknown_user_from_a_wrong_password() {
    let gateway = Gateway::start(&config("right", "optional: true")).await;
    for protocol in PROTOCOLS {
        let mut responses = Vec::new();
        for (login, rule) in [
            ("ann:wrong", "wrong password"),
            ("bob:right", "unknown user"),
        ] {
            let mut reply = gateway
                .get(protocol, "/", &[("authorization", &basic(login))])
                .await;
            reply.assert_rejected(protocol, 401, UNAUTHENTICATED);
            let line = gateway.log_line(reply.header("x-request-id")).await;
            assert_eq!(line["details"], format!("basic_auth: {rule}"));
            reply.headers.remove("x-request-id");
            reply.headers.remove("date");
            responses.push((reply.headers, reply.body));
        }
        assert_eq!(responses[0], responses[1]);
        gateway.get(protocol, "/", &[]).await.assert_ok();
    }
}

#[tokio::test]
async fn a_burst_of_first_logins_passes_until_the_password_changes() {
    let mut gateway = Gateway::start(&config("old", "forward: true")).await;
    let login = basic("ann:old");
    let headers = [("authorization", &*login)];
    for reply in join_all((0..20).map(|_| gateway.get(Protocol::Http1, "/", &headers))).await {
        reply.assert_ok();
    }
    assert_eq!(gateway.upstream.last_header("authorization"), [&*login]);
    gateway.apply(&config("new", "forward: true")).await;
    assert_eq!(
        gateway.get(Protocol::Http1, "/", &headers).await.status,
        401
    );
}

#[tokio::test]
async fn authorize_asks_for_a_password_only_if_one_could_help() {
    let hash = bcrypt::hash("secret", 4).unwrap();
    let gateway = Gateway::start(&with_filters(&format!(
        "
- basic_auth: {{ users: 'ann:{hash}', optional: true, user_header: x-user }}
- authorize:
    deny:
      - {{ path: /users/closed }}
      - {{ path: /office/ann, unless: {{ headers: [{{ name: x-user, exact: ann }}] }} }}
    allow:
      - {{ path_prefix: /office, client_ips: [127.0.0.0/8] }}
      - {{ path_prefix: /users, headers: [{{ name: x-user, present: true }}] }}
      - {{ path: /bob, headers: [{{ name: x-user, exact: bob }}] }}
      - {{ client_ips: [192.0.2.1], headers: [{{ name: x-user, present: true }}] }}"
    )))
    .await;
    let login = basic("ann:secret");
    for (path, anonymous, signed_in) in [
        ("/office", 200, 200),
        ("/office/ann", 401, 200),
        ("/users", 401, 200),
        ("/bob", 401, 403),
        ("/users/closed", 403, 403),
        ("/other", 403, 403),
    ] {
        for (header, status) in [
            (("x-user", "ann"), anonymous),
            (("authorization", &*login), signed_in),
        ] {
            let reply = gateway.get(Protocol::Http1, path, &[header]).await;
            let is_challenged = reply.header("www-authenticate").starts_with("Basic ");
            assert_eq!(
                (reply.status, is_challenged),
                (status, status == 401),
                "{path}"
            );
        }
    }
}
