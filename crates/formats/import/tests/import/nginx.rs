//! nginx's precedence, inputs and limits, and what must fail closed. The system check
//! `import-beside-nginx` compares the responses with those of nginx itself.

use std::collections::BTreeSet;

use import::{Conversion, Environment, Options, convert_nginx};
use proptest::prelude::*;
use proxy_config::{ConfigSet, Pattern, parse_documents, validate_config};

use crate::support::findings;

fn attempt(text: &str) -> Result<Conversion, String> {
    let variables = [("PORT".to_owned(), "8080".to_owned())];
    let environment = Environment {
        variables: &variables,
        files: None,
    };
    convert_nginx(
        &[("a.conf", text)],
        environment,
        &Options::default(),
        &|_| Ok(()),
    )
    .map_err(|it| it[0].to_string())
}

fn is_complete(conversion: &Conversion) -> bool {
    conversion
        .findings
        .iter()
        .all(|it| !it.impact.is_blocking())
}

/// Checks the statuses with the proxy's own router, as `expect` tests of the only host.
fn assert_statuses(conversion: &Conversion, cases: &[(&str, usize)]) {
    let tests = cases
        .iter()
        .map(|(path, status)| format!("  - {{ get: {path:?}, status: {status} }}\n"));
    let yaml = conversion.yaml.replace(
        "\nroutes:",
        &format!("\nexpect:\n{}routes:", String::from_iter(tests)),
    );
    assert_ne!(yaml, conversion.yaml);
    let set = ConfigSet::from_iter(parse_documents("output", &yaml).unwrap());
    if let Err(errors) = validate_config(&set) {
        panic!("{errors:?}\n{yaml}");
    }
}

const LOCATIONS: [&str; 14] = [
    "/",
    "/a",
    "/a/",
    "/a/b",
    "/ab",
    "= /a",
    "= /a/b",
    "^~ /a/a",
    "/a/ab",
    "^~ /b",
    "/b/a",
    "~ b$",
    "~ ^/a/.",
    "~ (ab|ba)+/",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn locations_keep_their_precedence(
        locations in prop::sample::subsequence(&LOCATIONS[..], 1..10).prop_shuffle(),
        paths in prop::collection::vec("(/[ab]{1,2}){1,3}/?", 16),
    ) {
        let all = || locations.iter().map(|it| it.split_once(' ').unwrap_or(("", it))).zip(410_usize..);
        let text = String::from_iter(all().map(|((kind, path), status)| format!("location {kind} {path} {{ return {status}; }}")));
        let status = |path: &str| {
            let exact = all().find(|it| it.0 == ("=", path));
            let prefixes = all().filter(|((kind, text), _)| matches!(*kind, "" | "^~") && path.starts_with(text));
            let prefix = prefixes.max_by_key(|it| it.0.1.len());
            let is_match = |text| format!(".*{text}.*").parse::<Pattern>().unwrap().matches(path);
            let regex = all().find(|((kind, text), _)| *kind == "~" && is_match(*text));
            let strong = prefix.filter(|it| it.0.0 == "^~");
            exact.or(strong).or(regex).or(prefix).map_or(404, |it| it.1)
        };
        assert_statuses(&attempt(&text).unwrap(), &Vec::from_iter(paths.iter().map(|it| (&**it, status(it)))));
    }
}

#[test]
fn a_header_value_that_only_looks_like_a_variable_is_not_reported() {
    let is_reported = |value: &str| {
        let text = format!("location / {{ proxy_pass http://a; proxy_set_header X-A '{value}'; }}");
        let findings = attempt(&text).unwrap().findings;
        (findings.iter()).any(|it| it.consequence.contains("also lists the peer"))
    };
    assert!(is_reported("$http_x_forwarded_for"));
    assert!(!is_reported("%REQ(x-forwarded-for)%"));
}

#[test]
fn no_spelling_of_a_path_evades_a_denial() {
    let text = r"location / { return 200; } location /a@b/é { deny all; } location ~ /\.(?!well-known).* { deny all; }";
    let cases = [
        ("/a%40b/%c3%a9", 403),
        ("/a@b//%C3%A9x", 403),
        ("/x/.git", 403),
        ("/.well", 403),
        ("/.well-known/a", 200),
    ];
    assert_statuses(&attempt(text).unwrap(), &cases);
}

#[test]
fn protection_that_is_not_converted_closes_its_location() {
    for protection in [
        "auth_basic a; auth_basic_user_file missing;",
        "include missing.conf;",
        "include rules/*.conf;",
        "if ($request_body ~* union.*select) { return 403; }",
        "access_by_lua_block { check({}) }",
        "auth_request /missing;",
        "limit_req zone=missing;",
        "allow ${OFFICE}; deny all;",
        "if ($geoip_country_code = XX) { return 403; }",
        "valid_referers none; if ($invalid_referer) { return 403; }",
        "if (-f /maintenance) { return 403; }",
        "fastcgi_pass 127.0.0.1:9000;",
    ] {
        let conversion = attempt(&format!(
            "root /srv; location /a {{ {protection} }} location / {{ return 200; }}"
        ))
        .unwrap();
        assert!(!is_complete(&conversion), "{protection}");
        assert_statuses(&conversion, &[("/a/b", 503), ("/b", 200)]);
    }
}

#[test]
fn differences_that_clients_see_block_the_import() {
    for text in [
        "sub_filter a b;",
        "proxy_set_header X-Forwarded-Proto $http_x_forwarded_proto;",
        "proxy_set_header X-Country $geoip_country_code;",
        "error_page 502 =200 /a.html;",
        "rewrite ^ /?a=b break;",
        "proxy_cookie_path / '/; Secure';",
        "internal;",
    ] {
        assert!(
            !is_complete(
                &attempt(&format!("location / {{ proxy_pass http://a:1; {text} }}")).unwrap()
            ),
            "{text}"
        );
    }
}

#[test]
fn every_form_of_input_gives_the_same_config() {
    let body = "listen 8080; location = / { return 200 'a;#b'; }";
    let expected = attempt(body).unwrap();
    let texts =
        |it: &Conversion| BTreeSet::from_iter(it.findings.iter().map(|it| it.consequence.clone()));
    assert!(is_complete(&expected));
    for text in [
        format!("events {{}} http {{ server {{ {body} }} }}"),
        format!("\u{feff}server {{#it's\r\n{body}#}}\r\n}}"),
        body.replace("8080", "${PORT}"),
        body.replace("8080", "$PORT"),
        format!(
            "nginx: ok\n# configuration file /n/nginx.conf:\nhttp {{ include s/*.conf; }}\n\n# configuration file /n/s/a.conf:\nserver {{ {body} }}\nnginx: ok"
        ),
    ] {
        let conversion = attempt(&text).unwrap();
        assert_eq!(
            (&conversion.yaml, texts(&conversion)),
            (&expected.yaml, texts(&expected)),
            "{text}"
        );
    }
}

#[test]
fn invalid_and_oversized_inputs_are_refused() {
    let conditions = (0..40).map(|it| format!("if ($arg_a{it} = 1) {{ set $a $a{it}; }}"));
    let padding = "#".repeat(1 << 20);
    for (text, error) in [
        ("", "no `server`"),
        ("server { root /caf\u{fffd}; }", "UTF-8"),
        (&"a;".repeat(200_001), "200000 directives"),
        ("server { listen 80 }", "expected ';'"),
        ("server { root /a\n deny all; }", "number of arguments"),
        ("server { sendfile on\n deny all; }", "not terminated"),
        ("server { server_name {{ name }}; }", "render it"),
        ("http { location / {} }", "not allowed here"),
        (&"a {".repeat(100_000), "32 deep"),
        ("# configuration file /a:\ninclude a;", "includes itself"),
        (
            &format!(
                "# configuration file /a:\n{}\n# configuration file /b:\n{padding}",
                "include b;".repeat(9)
            ),
            "8 MiB",
        ),
        (
            &format!("server {{ {} }}", String::from_iter(conditions)),
            "combinations",
        ),
    ] {
        let found = attempt(text).unwrap_err();
        assert!(found.contains(error), "{found}");
    }
}

#[test]
fn listeners_streams_and_limits_are_converted() {
    let conversion = attempt(include_str!(
        "../../../../../fuzz/seeds/import_nginx/listeners"
    ))
    .unwrap();
    assert!(is_complete(&conversion), "{:?}", findings(&conversion));
    for part in [
        "http3: true",
        "/etc/nginx/a.pem",
        "TLSv1_3",
        "mode: required",
        "10.0.0.0/8",
        "trusted_hops: 1",
        "concurrent: 5",
        "burst: 21",
        "skip_filters",
        "access_log: none",
        "http: h2",
        "priority: 1",
        "source_ip: true",
        "protocol: udp",
        "protocol: tls_passthrough",
        "authorize",
        "max: 3",
    ] {
        assert!(
            conversion.yaml.contains(part),
            "{part}\n{}",
            conversion.yaml
        );
    }
}
