//! Routes as `import nginx` writes them: `parts`, `candidates` and many expressions.

use proxy_inspect::access::{Opening, opened};

use crate::set;

fn replace(routes: &str, from: &str, to: &str) -> Vec<Opening> {
    let text = format!(
        "{{kind: Listener, name: web, bind: ':80', protocol: http}}\n---\n\
         {{kind: VirtualHost, name: a, domains: [a.test], routes: [{routes}, {{to: a}}]}}"
    );
    opened(&set(&text), &set(&text.replace(from, to)))
}

#[test]
fn a_removed_or_narrowed_denial_by_parts_is_reported() {
    let bots = Vec::from_iter((0..60).map(|it| format!("bot{it};"))).join("|");
    let bots = format!("user-agent, regexes: ['(?i).*({bots}).*']");
    for (part, from, to) in [
        ("':method', regexes: ['PUT|MOVE']", "|MOVE", ""),
        ("':path', regexes: ['/one|/two']", "|/two", ""),
        ("':target', regexes: ['/(one|two)[?]x=1']", "|two", ""),
        ("':target', regexes: ['/x[?](one|two)']", "|two", ""),
        ("':query', regexes: [one, two]", ", two", ""),
        ("'?do', regexes: [one, two]", ", two", ""),
        ("x-one, repeated: true", "x-one", "x-two"),
        (bots.as_str(), "|bot59;", ""),
    ] {
        let denial = format!("{{match: {{parts: [{{name: {part}}}]}}, respond: {{status: 403}}}}");
        for (from, to) in [(from, to), (format!("{denial},").as_str(), "")] {
            let rows = replace(&denial, from, to);
            assert!(
                rows.iter().any(|it| it.text.contains("403")),
                "{part}: {from}"
            );
        }
        assert!(replace(&denial, "to: a", "to: b").is_empty(), "{part}");
    }
}

#[test]
fn candidates_that_expose_files_are_reported() {
    let routes = "
 {match: {path_prefix: /staff, client_ips: [10.0.0.0/8]}, files: {root: /srv}},
 {match: {path_prefix: /app}, files: {root: /srv, candidates: [{file: /app/a}]}}";
    assert!(replace(routes, "/app/a", "/app/b").is_empty());
    for (to, text) in [("/staff/a", "/srv/staff/a"), ("'{path}'", "requested file")] {
        let rows = replace(routes, "/app/a", to);
        assert!(rows.iter().any(|it| it.text.contains(text)), "{rows:#?}");
    }
}

#[test]
fn equivalent_examples_do_not_exhaust_the_limit() {
    let route = |at: u32| {
        format!(
            "{{match: {{path_regex: '(?i).*[.]extension{at}'}}, respond: {{status: 403}}}}, \
             {{match: {{parts: [{{name: x-{at}, regexes: ['(?i).*unwanted-client.*']}}]}}, \
             respond: {{status: 403}}}}"
        )
    };
    let routes = Vec::from_iter((0..17).map(route)).join(",");
    assert!(replace(&routes, "to: a", "to: b").is_empty());
}
