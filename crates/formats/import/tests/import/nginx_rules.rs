//! Tests that decide a denial have nginx's outcome, or block the import.

use import::{Conversion, Environment, Options, convert_nginx};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use proxy_config::{ConfigSet, Pattern, parse_documents, validate_config};

use crate::support::findings;

fn convert(text: &str) -> Conversion {
    let environment = Environment {
        variables: &[],
        files: None,
    };
    convert_nginx(
        &[("a.conf", text)],
        environment,
        &Options::default(),
        &|_| Ok(()),
    )
    .unwrap()
}

fn is_blocked(conversion: &Conversion) -> bool {
    conversion.findings.iter().any(|it| it.impact.is_blocking())
}

/// Each case is a target, further fields of an `expect` test, and the status.
fn check(text: &str, cases: &[(&str, &str, u16)]) -> Conversion {
    let conversion = convert(text);
    assert!(!is_blocked(&conversion), "{:?}", findings(&conversion));
    let tests = cases.iter().map(|(target, more, status)| {
        format!("  - {{ get: {target:?}, status: {status}, {more} }}\n")
    });
    let yaml = conversion.yaml.replace(
        "\nroutes:",
        &format!("\nexpect:\n{}routes:", String::from_iter(tests)),
    );
    assert_ne!(yaml, conversion.yaml);
    let set = ConfigSet::from_iter(parse_documents("output", &yaml).unwrap());
    if let Err(errors) = validate_config(&set) {
        panic!("{errors:?}\n{yaml}");
    }
    conversion
}

#[test]
fn conditions_read_the_request_as_nginx_does() {
    for (condition, target, more, status) in [
        ("$http_x_forwarded_proto != http", "/", "", 403),
        ("$request_uri != /", "/?page=admin", "", 403),
        ("$request_uri != /", "/", "", 200),
        ("$request_uri ~ ^/a", "/b/../a", "", 400),
        ("$request_uri ~* /wp/v2", "/?route=/wp/v2", "", 403),
        ("$arg_a = x", "/?a&A=x", "", 403),
        ("$arg_a != x", "/?a=%78", "", 403),
        ("$request_method ~ ^P", "/", "method: PURGE", 403),
        ("$request_method = PUT", "/", "method: TRACE", 405),
        ("$host !~ 80", "/", "host: 'a.test:80'", 403),
        (
            "$remote_addr != 10.0.0.0/8",
            "/",
            "client_ip: 10.0.0.1",
            403,
        ),
        (r"$uri ~ \.php$", "/a.php%0a", "", 400),
    ] {
        let text = format!("location / {{ if ({condition}) {{ return 403; }} return 200; }}");
        check(&text, &[(target, more, status)]);
    }
}

#[test]
fn an_approximation_is_graded_by_what_it_decides() {
    for (action, decides) in [("return 403;", true), ("expires 1h;", false)] {
        let text = format!("location / {{ if ($http_x_a = 1) {{ {action} }} return 200; }}");
        assert_eq!(convert(&text).yaml.contains("x-a, repeated: true"), decides);
        let text = format!("server {{ underscores_in_headers on; {text} }}");
        assert_eq!(is_blocked(&convert(&text)), decides);
    }
    assert!(is_blocked(&convert(
        "location / { rewrite ^ /status? break; proxy_pass http://a:1; }"
    )));
}

#[test]
fn a_list_needs_no_route_for_each_entry() {
    let ranges =
        String::from_iter((0..500).map(|it| format!("10.{}.{}.0/24 1;", it / 250, it % 250)));
    let agents = String::from_iter((0..200).map(|it| format!("~*bot{it}x 1;")));
    let locations =
        String::from_iter((0..7).map(|it| format!("location /{it} {{ return 41{it}; }}")));
    let text = format!(
        "geo $a {{ {ranges} 10.0.0.7 0; }} map $http_user_agent $b {{ {agents} }}
        server {{ if ($a) {{ return 403; }} if ($b) {{ return 429; }} {locations} }}"
    );
    let conversion = check(
        &text,
        &[
            ("/1", "client_ip: 10.1.249.1", 403),
            ("/1", "client_ip: 10.0.0.7", 411),
            ("/2", "headers: { user-agent: aBOT199x }", 429),
            ("/2", "", 412),
        ],
    );
    assert!(conversion.yaml.matches("respond:").count() < 30);
}

#[test]
fn a_long_redirect_map_keeps_every_entry() {
    let entries = String::from_iter((0..300).map(|it| format!("/{it} /new/{it};")));
    let text = format!(
        "map $uri $new {{ {entries} }}
        server {{ if ($new) {{ return 301 $new; }} location / {{ return 200; }} }}"
    );
    let cases = [
        ("/0", "", 301),
        ("/123", "", 301),
        ("/99", "", 301),
        ("/300", "", 200),
    ];
    assert_eq!(check(&text, &cases).yaml.matches("/new/").count(), 300);
}

#[test]
fn one_authorization_header_may_list_two_credentials() {
    let headers = "headers: { authorization: 'Basic dTpw, Bearer abc' }";
    check("location / { return 200; }", &[("/", headers, 200)]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn expressions_match_the_decoded_path(
        atoms in prop::collection::vec(prop::sample::select(&[".", ".*", "[^/]+", r"[\w@]+", "[a ]", "[^@]", "B", "0", "%"][..]), 1..4),
        names in prop::collection::vec("[aB0@ +é]{1,3}", 16),
    ) {
        let source = format!("^/{}$", atoms.concat());
        let pattern: Pattern = source.parse().unwrap();
        let escaped = |name: &str| String::from_iter(name.bytes().map(|it| format!("%{it:02x}")));
        let targets = Vec::from_iter(names.iter().map(|it| format!("/{}", escaped(it))));
        let status = |name: &str| if pattern.matches(&format!("/{name}")) { 403 } else { 200 };
        let cases = Vec::from_iter(targets.iter().zip(&names).map(|(it, name)| (it.as_str(), "", status(name))));
        check(&format!("location ~ '{source}' {{ deny all; }} location / {{ return 200; }}"), &cases);
    }
}

#[test]
fn a_redirect_to_a_fixed_path_stays_relative_without_absolute_redirect() {
    let yaml = |setting: &str, url: &str| {
        let text =
            format!("server {{ listen 80; {setting} location = /admin {{ return 301 {url}; }} }}");
        check(&text, &[("/admin", "", 301)]).yaml
    };
    for setting in ["absolute_redirect off;", "absolute_redirect OFF;"] {
        let relative = yaml(setting, "/admin/");
        assert!(relative.contains("location: /admin/"), "{relative}");
        assert!(yaml(setting, "https://a.test/").contains("redirect:"));
    }
    for setting in ["", "absolute_redirect on;"] {
        assert!(yaml(setting, "/admin/").contains("redirect:"));
    }
}

#[test]
fn a_directive_is_ignored_only_with_the_values_that_clients_cannot_observe() {
    for (name, ignored, reported) in [
        ("absolute_redirect", "on", "off"),
        ("chunked_transfer_encoding", "on", "off"),
        ("gzip_vary", "on", "off"),
        ("gzip_proxied", "any", "expired no-cache"),
        ("gzip_disable", "msie6", "Safari"),
        ("ssl_session_tickets", "on", "off"),
        ("proxy_ssl_server_name", "on", "off"),
        ("grpc_ssl_server_name", "on", "off"),
        ("large_client_header_buffers", "4 16k", "4 128k"),
        ("proxy_buffer_size", "64k", "128k"),
    ] {
        for value in [ignored, reported] {
            let conversion = convert(&format!(
                "server {{ listen 80; {name} {value}; return 204; }}"
            ));
            let is_reported = conversion.findings.iter().any(|it| it.path == name);
            assert_eq!(is_reported, value == reported, "{name} {value}");
            assert!(!is_blocked(&conversion));
        }
    }
}
