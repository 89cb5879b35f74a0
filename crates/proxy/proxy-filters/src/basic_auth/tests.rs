//! Tests of `basic_auth` without a proxy.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Method;

use super::*;
use crate::testing::{TestRequest, compile_filter, resolve, worker_without_clusters};

/// The SHA-1 hash of `password`.
const SHA1: &str = "{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=";
/// The hashes of `password` from `openssl passwd`.
const CRYPT: [&str; 4] = [
    "$apr1$Zk3/a.Qp$YhThZ4iIzA9kT5lELlct4.",
    "$1$abc$BXBqpb9BZcZhXLgbee.0s/",
    "$5$rounds=1000$abc$chB2229SaEAMndXolPyqp1RFge2UaeCAJVGEAvqr4M3",
    "$6$abc$rvqzMBuMVukmply9mZJpW0wJMdDfgUKLDrSNxf9l66h/ytQiKNAdqHSj5YPJpxWJpVjRXibQXRddCl9xYHQnd0",
];

fn bcrypt_hash(password: &str) -> String {
    bcrypt::hash(password, 4).unwrap()
}

fn filter_on(node: &NodeContext, users: &str) -> Rc<dyn Filter> {
    let config = compile_filter(&format!("basic_auth: {{ users: {{ {users} }} }}"), "");
    let factory = crate::start(&config, node).unwrap().unwrap();
    factory.for_worker(&worker_without_clusters())
}

fn filter(users: &str) -> Rc<dyn Filter> {
    filter_on(&NodeContext::default(), users)
}

fn request(login: &str) -> TestRequest {
    let value = format!("Basic {}", STANDARD.encode(login));
    TestRequest::new(Method::GET, "/", &[("authorization", &value)])
}

/// The rule of the rejection, which is empty if there is none, and whether bcrypt ran.
async fn try_login(filter: &Rc<dyn Filter>, login: &str) -> (String, bool) {
    let mut request = request(login);
    let decision = filter.on_request(&mut request);
    let has_waited = matches!(decision, Decision::Wait(_));
    let rule = resolve(decision).await.map(|reply| reply.rule.into_owned());
    (rule.unwrap_or_default(), has_waited)
}

#[tokio::test]
async fn every_hash_format_accepts_only_its_password() {
    let bcrypt = bcrypt_hash("password");
    for hash in [
        SHA1,
        &bcrypt,
        &bcrypt.replace("$2b$", "$2a$"),
        &bcrypt.replace("$2b$", "$2y$"),
    ]
    .into_iter()
    .chain(CRYPT)
    {
        let filter = filter(&format!("ann: '{hash}'"));
        for (login, rule) in [
            ("ann:password", ""),
            ("ann:Password", "wrong password"),
            ("ann:", "wrong password"),
            ("Ann:password", "unknown user"),
            (":password", "unknown user"),
            ("ann", "malformed credentials"),
        ] {
            assert_eq!(try_login(&filter, login).await.0, rule, "{hash} {login}");
        }
    }
}

#[tokio::test]
async fn names_may_be_unicode_and_passwords_may_contain_colons() {
    let filter = filter(&format!("zoë: '{}', ann: '{SHA1}'", bcrypt_hash("a:é")));
    assert_eq!(try_login(&filter, "zoë:a:é").await.0, "");
    assert_eq!(try_login(&filter, "ann:a:é").await.0, "wrong password");
}

#[tokio::test]
async fn only_a_correct_password_skips_bcrypt_the_next_time() {
    let filter = filter(&format!("ann: '{}'", bcrypt_hash("right")));
    for (login, rule, runs_bcrypt) in [
        ("bob:right", "unknown user", true),
        ("ann:right", "", true),
        ("ann:right", "", false),
        ("ann:wrong", "wrong password", true),
        ("ann:wrong", "wrong password", true),
        ("bob:right", "unknown user", true),
    ] {
        assert_eq!(
            try_login(&filter, login).await,
            (rule.into(), runs_bcrypt),
            "{login}"
        );
    }
}

#[tokio::test]
async fn a_full_queue_is_a_503() {
    let node = NodeContext {
        password_checks: Arc::new(PasswordChecks::new(1, 0)),
        ..NodeContext::default()
    };
    let filter = filter_on(&node, &format!("ann: '{}'", bcrypt_hash("right")));
    let reply = resolve(filter.on_request(&mut request("ann:right")))
        .await
        .unwrap();
    assert_eq!(
        (reply.status.as_u16(), &*reply.rule),
        (503, "too many password checks")
    );
}

#[test]
fn changing_any_character_of_a_hash_causes_no_panic() {
    let line = format!(
        "ann:{}\nbob:{SHA1}\ncy:{}\ndi:{}",
        bcrypt_hash("password"),
        CRYPT[0],
        CRYPT[2]
    );
    for index in 0..line.len() {
        for replacement in ["", "z", "$", "+", "é"] {
            fuzz::htpasswd(
                [&line[..index], replacement, &line[index + 1..]]
                    .concat()
                    .as_bytes(),
            );
        }
    }
}
