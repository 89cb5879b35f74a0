//! What applications rely on in their nginx configs: uploads, forwarded headers, renewal and logins.

use import::{Environment, Options, convert_nginx};
use proxy_config::{ConfigSet, parse_documents, validate_config};

use crate::support::findings;

const CHECK: &str = "location /check { proxy_pass http://auth:1; proxy_pass_request_body off;
    proxy_set_header X-Forwarded-Server $host; }";

/// Checks for each of `parts` in the report, or in the resources as JSON without quotes.
#[track_caller]
fn assert_import(text: &str, is_complete: bool, parts: &[&str]) {
    let (environment, options) = (Environment::default(), Options::default());
    let conversion =
        convert_nginx(&[("a.conf", text)], environment, &options, &|_| Ok(())).unwrap();
    let mut all = findings(&conversion).join("\n");
    for resource in parse_documents("output", &conversion.yaml).unwrap() {
        all += &String::from_utf8(resource.canonical_json())
            .unwrap()
            .replace('"', "");
    }
    let blocks = conversion.findings.iter().any(|it| it.impact.is_blocking());
    assert_eq!(!blocks, is_complete, "{text}\n{all}");
    for part in parts {
        assert!(all.contains(part), "{part}\n{text}\n{all}");
    }
}

fn proxy(settings: &str) -> String {
    format!("{settings} location / {{ proxy_pass http://app:1; }}")
}

#[test]
fn uploads_are_buffered_up_to_their_limit_or_reported() {
    assert_import(
        &proxy("client_max_body_size 50m;"),
        true,
        &["request:50MiB"],
    );
    for limit in ["0", "4g"] {
        let text = proxy(&format!("client_max_body_size {limit};"));
        assert_import(
            &text,
            true,
            &["request:128MiB", "require_length:true", "411"],
        );
    }
}

#[test]
fn headers_are_set_behind_a_trusted_proxy() {
    for (header, part) in [
        (
            "X-Forwarded-For $remote_addr",
            "set:{x-forwarded-for:%DOWNSTREAM_REMOTE",
        ),
        (
            "X-Forwarded-For $proxy_add_x_forwarded_for",
            "add:{x-forwarded-for:%DOWNSTREAM_REMOTE",
        ),
        ("X-Forwarded-Proto https", "set:{x-forwarded-proto:https}"),
        ("X-Forwarded-Proto $scheme", "set:{x-forwarded-proto:http}"),
        ("Upgrade $http_upgrade", "upgrades:[*]"),
    ] {
        let trust = "set_real_ip_from 10.0.0.1; real_ip_header X-Forwarded-For;";
        assert_import(
            &proxy(&format!("{trust} proxy_set_header {header};")),
            true,
            &[part],
        );
    }
}

#[test]
fn a_balancers_scheme_is_passed_on_but_no_upgrade() {
    let parts = [
        "set:{x-forwarded-proto:https}",
        "`trusted_proxies`",
        "upgrades:[]",
    ];
    assert_import(&proxy(""), true, &parts);
}

#[test]
fn a_file_test_is_converted_only_as_a_public_maintenance_page() {
    let (page, rewrite) = ("path:/down.html", "rewrite ^(.*)$ /down.html");
    for (settings, action, is_complete, part) in [
        ("error_page 503 @down;", "return 503", true, page),
        ("", &format!("{rewrite} last"), true, "status:200"),
        ("", &format!("{rewrite} break"), true, "status:200"),
        ("", "return 503", false, "responds with that file"),
        (
            "",
            "rewrite ^ /a.html last",
            false,
            "responds with that file",
        ),
        (
            "error_page 503 @down; deny 10.0.0.1;",
            "return 503",
            false,
            "public",
        ),
    ] {
        let text = format!(
            "server {{ root /srv; {settings} if (-f $document_root/down.html) {{ {action}; }}
            location @down {{ {rewrite} break; }} location @app {{ proxy_pass http://app:1; }}
            location / {{ try_files $uri/index.html $uri @app; }} }}"
        );
        assert_import(&text, is_complete, &[part]);
    }
}

#[test]
fn a_map_of_the_missing_header_is_a_default() {
    let text = proxy("map $upstream_http_x_a $a { '' b; } add_header X-A $a;");
    assert_import(&text, true, &["add_if_absent:{x-a:b}"]);
}

#[test]
fn certificates_from_certbot_are_renewed_or_reported() {
    for (name, is_complete, part) in [
        ("a.test", true, "issuer:auto"),
        ("*.a.test", true, "acme.dns"),
        ("_", false, "server_name"),
    ] {
        let text = proxy(&format!(
            "listen 443 ssl; server_name {name};
            ssl_certificate /etc/letsencrypt/live/a/fullchain.pem;
            ssl_certificate_key /etc/letsencrypt/live/a/privkey.pem;"
        ));
        assert_import(
            &text,
            is_complete,
            &[part, "fullchain.pem", "certbot's directory"],
        );
    }
}

#[test]
fn each_way_to_name_the_sign_in_page_is_converted() {
    let follows = "follow_location:true";
    for (page, script, parts) in [
        ("=302 $portal", "", &[follows][..]),
        ("= @in", "return 302 $portal;", &[follows]),
        (
            "= @in",
            "return 307 /in?a=b&to=$request_uri;",
            &["url:/in?a=b", "return_parameter:to"],
        ),
        (
            "=302 https://id.test/?rd=$back",
            "",
            &["url:https://id.test/"],
        ),
        ("=403 /oauth2/sign_in", "", &["url:/oauth2/sign_in"]),
        (
            "= @in",
            "set_escape_uri $to $request_uri;
            if ($portal = '') { set $portal http://$http_host/in?rd=$to; } return 302 $portal;",
            &[follows, "url:/in"],
        ),
        (
            "= @in",
            "return 302 /in?rd=$scheme://$host$request_uri;",
            &["url:/in", "absolute_return:true"],
        ),
    ] {
        let text = format!(
            "{CHECK} location @in {{ {script} }} location /oauth2/ {{ proxy_pass http://auth:1; }}
            location / {{
                auth_request /check; error_page 401 {page}; proxy_pass http://app:1;
                auth_request_set $portal $upstream_http_location;
                auth_request_set $back $scheme://$http_host$request_uri;
                if ($portal) {{ return 500; }}
            }}"
        );
        assert_import(&text, true, &[parts, &["host:auth:1"][..]].concat());
    }
}

#[test]
fn what_a_check_cannot_carry_blocks_the_import() {
    let guarded = "location / { auth_request /check; proxy_pass http://app:1;
        auth_request_set $a $upstream_cookie_a; }";
    assert_import(CHECK, false, &["without its body"]);
    assert_import(
        &format!("proxy_set_header X-A $a; {CHECK} {guarded}"),
        false,
        &["left out"],
    );
    let check = CHECK.replace("X-Forwarded-Server", "X-Tenant");
    assert_import(&format!("{check} {guarded}"), false, &["x-tenant"]);
}

#[test]
fn a_check_passes_the_rewrites_and_the_body_limit_of_the_server() {
    let guarded =
        "location / { auth_request /check; client_max_body_size 1m; proxy_pass http://app:1; }";
    for (setting, is_complete, part) in [
        ("rewrite ^/old$ /new;", true, "path:/check"),
        ("rewrite ^ /new break;", false, "applies to the check"),
        (
            "if ($arg_a != b) { return 403; }",
            false,
            "applies to the check",
        ),
        ("client_max_body_size 0;", true, "path:/check"),
        ("client_max_body_size 1k;", false, "the same limit"),
    ] {
        assert_import(
            &format!("{setting} {CHECK} {guarded}"),
            is_complete,
            &[part],
        );
    }
}

#[test]
fn a_forwarded_scheme_is_passed_on_if_it_has_a_default() {
    let text = proxy(
        "map $http_x_forwarded_proto $outer { '' $scheme; default $http_x_forwarded_proto; }
        proxy_set_header X-Forwarded-Proto $outer;",
    );
    let parts = [
        "set:{x-forwarded-proto:https}",
        "set:{x-forwarded-proto:wss}",
        "ws or wss gets a 400",
    ];
    assert_import(&text, true, &parts);
    assert_import(
        &text.replace("'' $scheme;", ""),
        false,
        &["set_real_ip_from"],
    );
}

#[test]
fn only_unknown_forwarded_schemes_are_refused() {
    let text = proxy(
        "set $outer $http_x_forwarded_proto; if ($outer = '') { set $outer $scheme; }
        proxy_set_header X-Forwarded-Proto $outer;",
    );
    let (environment, options) = (Environment::default(), Options::default());
    let conversion = convert_nginx(&[("a.conf", text.as_str())], environment, &options, &|_| {
        Ok(())
    })
    .unwrap();
    let mut tests = String::from("\nexpect:\n");
    for (values, outcome) in [
        ("http https ws wss", "to: app-1"),
        (
            "h htt httpx httpss HTTPS https,http w wsx wsss on",
            "status: 400",
        ),
    ] {
        tests.extend(values.split(' ').map(|it| {
            format!("  - {{ get: /, headers: {{ x-forwarded-proto: '{it}' }}, {outcome} }}\n")
        }));
    }
    tests.push_str("  - { get: /, to: app-1 }\nroutes:");
    let yaml = conversion.yaml.replace("\nroutes:", &tests);
    assert_ne!(yaml, conversion.yaml);
    let set = ConfigSet::from_iter(parse_documents("output", &yaml).unwrap());
    if let Err(errors) = validate_config(&set) {
        panic!("{errors:?}\n{yaml}");
    }
}

#[test]
fn the_settings_of_ssi_block_the_import_but_close_no_server() {
    let text = proxy("ssi on; ssi_types text/css;");
    assert_import(&text, false, &["bodies are sent unchanged", "to:app-1"]);
}

#[test]
fn a_fixed_location_is_not_taken_for_a_template_with_the_same_spelling() {
    let text = format!(
        "{CHECK} location @in {{ return 302 '/in?rd=%REQ(:path)%'; }}
        location /other/ {{ return 302 /in?rd=$request_uri; }}
        location / {{ auth_request /check; error_page 401 = @in; proxy_pass http://app:1; }}"
    );
    assert_import(&text, false, &["an error page cannot change the status"]);
}

#[test]
fn only_a_change_of_the_matched_directory_becomes_a_path_prefix() {
    for (script, change) in [
        ("proxy_pass http://app:1/v2/;", "path_prefix:/v2/"),
        ("rewrite ^/a/(.*) /v2/$1 permanent;", "path_prefix:/v2/"),
        ("proxy_pass http://app:1/v2;", r"substitution:/v2\\1"),
        ("rewrite ^/(.*) /v2/$1 permanent;", r"substitution:/v2/\\1"),
    ] {
        let text = format!("location = /a {{ return 204; }} location /a/ {{ {script} }}");
        assert_import(&text, true, &[change]);
    }
}
