//! Converts nginx's config.
//!
//! `input` builds one tree, and `directives` reports what no later step reads. `request` then takes
//! an unknown request through nginx's phases, once for each outcome of the tests on its way
//! (`condition`), and each run gives one route. What cannot be converted responds with 503.

mod access;
mod condition;
mod context;
mod directives;
mod grading;
mod http;
mod input;
mod listen;
mod locations;
mod pattern;
mod protections;
mod request;
mod route;
mod rules;
mod search;
mod stream;
mod syntax;
mod tables;
mod template;
mod upstream;

use proxy_config::Resource;
use proxy_syntax::Diagnostic;

use crate::convert::Conversion;
use crate::options::Options;
use crate::output::Finished;
use context::Context;
use input::Loader;
pub use input::{Environment, FileSystem};
use syntax::invalid;

/// Converts `inputs`, pairs of name and text, as one nginx config. See [`crate::convert()`] for `check`.
///
/// # Errors
/// The input is not valid, has no server, or exceeds a limit.
pub fn convert_nginx(
    inputs: &[(&str, &str)],
    environment: Environment<'_>,
    options: &Options,
    check: &dyn Fn(&Resource) -> Result<(), String>,
) -> Result<Conversion, Vec<Diagnostic>> {
    let (loader, mut main) = Loader::load(inputs, environment)?;
    let mut findings = directives::check(&mut main)?;
    if main.children().iter().all(|it| it.get("server").is_none()) {
        return Err(invalid(
            &main.at,
            "there is no `server` block",
            "add the files that have them, or import the output of `nginx -T`",
        ));
    }
    let mut cx = Context::new(&loader, options);
    main.all("stream")
        .for_each(|it| stream::convert(it, &mut cx));
    let converted = main
        .all("http")
        .try_for_each(|it| http::convert(it, &mut cx));
    converted.and_then(|()| cx.spend(0)).map_err(|error| {
        invalid(
            &main.at,
            error,
            "simplify the config, or import it in parts",
        )
    })?;
    for (origin, cluster) in std::mem::take(&mut cx.clusters) {
        cx.add(origin, cluster);
    }
    findings.extend(cx.findings);
    let Finished {
        yaml,
        resources,
        config,
    } = cx.output.finish(check, &mut findings)?;
    findings.extend(protections::findings(&config, &cx.hosts));
    findings.sort_by_cached_key(|it| {
        (
            it.impact.is_blocking(),
            it.location.file.clone(),
            it.location.line,
            it.location.column,
            it.consequence.clone(),
        )
    });
    findings.dedup();
    Ok(Conversion {
        yaml,
        resources,
        documents: inputs.len(),
        findings,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn work(text: &str) -> usize {
        let inputs = [("a.conf", text)];
        let (loader, mut main) = Loader::load(&inputs, Environment::default()).unwrap();
        directives::check(&mut main).unwrap();
        let options = Options::default();
        let mut cx = Context::new(&loader, &options);
        http::convert(main.get("http").unwrap(), &mut cx).unwrap();
        cx.work
    }

    #[test]
    fn the_work_for_a_redirect_map_is_linear() {
        let [one, two, three] = [200, 400, 600].map(|count| {
            let entries = String::from_iter((100..100 + count).map(|it| format!("/{it} /a{it};")));
            work(&format!(
                "map $uri $a {{ {entries} }} server {{ return 301 $a; }}"
            ))
        });
        assert_eq!(three - two, two - one);
    }

    #[test]
    fn the_work_for_rewrite_rules_is_linear() {
        for (open, flag, close) in [
            ("", "permanent", ""),
            ("", "last", ""),
            ("", "", ""),
            ("location / {", "break", "}"),
            ("location / {", "last", "}"),
        ] {
            let [one, two, three] = [20, 40, 60].map(|count| {
                let rule = |it| format!("rewrite ^/old{it}/(.*)$ /new{it}/$1 {flag};");
                let rules = String::from_iter((100..100 + count).map(rule));
                work(&format!("server {{ root /srv; {open} {rules} {close} }}"))
            });
            assert_eq!(three - two, two - one, "{open} {flag}");
        }
    }

    fn script() -> impl Strategy<Value = String> {
        let rule = concat!(
            r"rewrite (\^/a|\^/b|\^/a/b|/b|\^/\(a\|b\))(/\(\.\*\))?\$? /(a|b|c)(/\$1)?",
            "( last| break| permanent| permanent)?;\n",
        );
        let others = vec![
            "set $v $1;\n",
            "if ($http_x = 1) { return 403; }\n",
            "if ($arg_a) { rewrite ^/b /a; rewrite ^/c /b last; }\n",
        ];
        let others = prop::sample::select(others).prop_map(str::to_owned);
        prop::collection::vec(prop_oneof![5 => rule, 1 => others], 0..5).prop_map(|it| it.concat())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn passing_over_failed_rules_changes_no_output(
            [server, location] in [script(), script()],
            slashes in "on|off",
            end in "return 200 /;|return 301 /c;|deny all;|root /srv;|root /srv; try_files \\$uri /b;",
        ) {
            let text = format!(
                "server {{ merge_slashes {slashes};\n{server}\
                 location /a {{\n{location} proxy_pass http://127.0.0.1:1; }}\n\
                 location / {{ {end} }} }}"
            );
            let [fast, plain] = [false, true].map(|repeats| {
                rules::SKIPS.set(!repeats);
                let (inputs, options) = ([("a.conf", text.as_str())], Options::default());
                let result = convert_nginx(&inputs, Environment::default(), &options, &|_| Ok(()));
                result.ok().map(|it| (it.yaml, it.findings))
            });
            prop_assert_eq!(fast, plain, "{}", text);
        }
    }
}
