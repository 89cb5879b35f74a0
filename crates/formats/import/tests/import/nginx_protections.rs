//! The proxy's host-wide protections are reported where they apply, and do not block the import.

use std::path::Path;

use import::{Environment, FileSystem, Options, convert_nginx};

use crate::support::findings;

const APP: &str = "proxy_pass http://app:1;";
const FORWARD_AUTH: &str =
    "auth_request /check; auth_request_set $user $upstream_http_remote_user;";
const CHECK: &str = "location = /check { proxy_pass http://auth:1; proxy_pass_request_body off; }";
const BASIC_AUTH: &str = "auth_basic a; auth_basic_user_file /users;";

/// Every file is a password file with one user.
struct Users;

impl FileSystem for Users {
    fn read(&self, _: &Path) -> Result<Option<String>, String> {
        Ok(Some("ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=".to_owned()))
    }

    fn list(&self, _: &Path) -> Result<Vec<String>, String> {
        Ok(Vec::new())
    }
}

fn is_reported(server: &str, part: &str) -> bool {
    let text = format!("server {{ listen 80; {server} }}");
    let environment = Environment {
        variables: &[],
        files: Some(&Users),
    };
    let (inputs, options) = ([("a.conf", text.as_str())], Options::default());
    let conversion = convert_nginx(&inputs, environment, &options, &|_| Ok(())).unwrap();
    let report = findings(&conversion);
    let blocks = conversion.findings.iter().any(|it| it.impact.is_blocking());
    assert!(!blocks, "{text}\n{report:?}");
    report.iter().any(|it| it.contains(part))
}

#[test]
fn the_refusal_of_another_letter_case_is_reported() {
    for (forwarded, other, expected) in [
        ("/", "location /admin/ { deny all; }", true),
        ("/", "location = /admin { deny 10.0.0.1; root /srv; }", true),
        ("/", "location ~ ^/(api|admin)/ { return 404; }", true),
        ("/", "location /admin/ { return 200; }", false),
        ("/", "location ~* ^/admin/ { deny all; }", false),
        ("/", r"location ~ /\. { deny all; }", false),
        ("/", "if ($http_x = 1) { return 403; }", false),
        ("/", "deny 10.0.0.1; location /a/ { root /srv; }", false),
        ("/api/", "location /admin/ { deny all; }", false),
    ] {
        let server = format!("{other} location {forwarded} {{ {APP} }}");
        assert_eq!(is_reported(&server, "only in case"), expected, "{server}");
    }
}

#[test]
fn an_identity_header_that_other_locations_remove_is_reported() {
    let same_login = format!("{FORWARD_AUTH} {APP}");
    let names_user = format!("{BASIC_AUTH} proxy_set_header X-User $remote_user;");
    for (login, other, header, expected) in [
        (FORWARD_AUTH, APP, "remote-user", true),
        (FORWARD_AUTH, "proxy_pass http://b:1;", "remote-user", false),
        (FORWARD_AUTH, same_login.as_str(), "remote-user", false),
        (names_user.as_str(), APP, "x-remote-user", true),
        (BASIC_AUTH, APP, "x-remote-user", false),
    ] {
        let check = if login == FORWARD_AUTH { CHECK } else { "" };
        let server = format!("location /a/ {{ {login} {APP} }} location / {{ {other} }} {check}");
        let part = format!("a client's {header} header is removed");
        assert_eq!(is_reported(&server, &part), expected, "{server}");
    }
}
