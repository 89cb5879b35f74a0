//! Static files and error pages. The system check `static-files` compares them with nginx itself.

use import::{Environment, Options, convert_nginx};

/// The output for a server's directives on one line, and whether the import exits with 0.
fn convert(server: &str) -> (String, bool) {
    let text = format!("events {{ }} http {{ server {{ listen 80; root /srv; {server} }} }}");
    let conversion = convert_nginx(
        &[("a.conf", &*text)],
        Environment::default(),
        &Options::default(),
        &|_| Ok(()),
    )
    .unwrap();
    let yaml = Vec::from_iter(conversion.yaml.split_whitespace()).join(" ");
    (
        yaml.replace('"', ""),
        conversion
            .findings
            .iter()
            .all(|it| !it.impact.is_blocking()),
    )
}

#[test]
fn ordinary_sites_are_converted_exactly() {
    for (server, present, absent) in [
        (
            "types { } default_type a/b;",
            "builtin_types: false",
            "text/html",
        ),
        (
            "charset koi8-r;",
            "text/html; charset=koi8-r",
            "gif; charset",
        ),
        (
            r"location ~ ^/private/.*\.html$ { deny all; }",
            "index: []",
            "503",
        ),
        ("client_max_body_size 1k;", "max_request_body: 1KiB", "1MiB"),
        ("return 204;", "204", "max_request_body"),
        ("include mime.types;", "{path}/", "builtin_types"),
        (
            "location / { try_files $uri.html =404; }",
            "{path}.html",
            "{path} ",
        ),
        (
            "location / { try_files $uri/index.html =404; }",
            "{path}/index.html",
            "{path}/ ",
        ),
        (
            "location / { try_files /down.html $uri /index.html; }",
            "file: /index.html",
            "{path}/ ",
        ),
        (
            "location = /a { alias /srv/a.html; types { text/html html; } }",
            "default_type: text/plain",
            "{ html: text/html }",
        ),
        (
            r"location ~ \.html$ { add_header X-A b; }",
            "add: { x-a: b }",
            "503",
        ),
        (
            r"location ~ /\. { deny all; } location ~ \.js$ { expires 1d; }",
            "{path}/",
            "index:",
        ),
        (
            "location / { try_files $uri @a; add_header X-A b; } location @a { proxy_pass http://a:1; }",
            "add: { x-a: b }",
            "response_on_success",
        ),
        (
            "allow 10.0.0.1; deny all; error_page 403 404 /index.html;",
            "statuses: [404]",
            "403",
        ),
    ] {
        let (yaml, is_complete) = convert(server);
        assert!(
            is_complete && yaml.contains(present) && !yaml.contains(absent),
            "{server}\n{yaml}"
        );
    }
}

#[test]
fn a_protected_page_is_not_sent_when_its_check_fails() {
    let (yaml, _) = convert(
        "auth_request /c; location = /c { proxy_pass http://a:1; } error_page 502 504 /a.html;",
    );
    assert!(
        yaml.contains("statuses: [502]") && !yaml.contains("503"),
        "{yaml}"
    );
}

#[test]
fn a_denial_or_a_type_that_can_differ_blocks_the_import() {
    for server in [
        r"index a.html b.txt; location ~ \.html$ { deny all; }",
        r"location ~ \.html$ { allow 10.0.0.1; deny all; }",
        r"location / { try_files $uri.txt =404; } location ~ \.txt$ { internal; }",
        "location / { try_files $uri =401; }",
        "location /a { deny 10.0.0.1; if (!-e $request_filename) { rewrite ^ /b.html last; } }",
        "error_page 404 /a.html; location = /a.html { allow 10.0.0.1; deny all; }",
        "error_page 404 /a.html; location = /a.html { types { } }",
    ] {
        assert!(!convert(server).1, "{server}");
    }
}
