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
mod request;
mod route;
mod stream;
mod syntax;
mod tables;
mod template;
mod upstream;

use proxy_config::Resource;
use proxy_syntax::Diagnostic;

use crate::convert::Conversion;
use crate::options::Options;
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
    let (yaml, resources) = cx.output.finish(check, &mut findings)?;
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
    use super::*;

    #[test]
    fn the_work_for_a_redirect_map_is_linear() {
        let [one, two, three] = [200, 400, 600].map(|count| {
            let entries = String::from_iter((100..100 + count).map(|it| format!("/{it} /a{it};")));
            let text = format!("map $uri $a {{ {entries} }} server {{ return 301 $a; }}");
            let inputs = [("a.conf", text.as_str())];
            let (loader, mut main) = Loader::load(&inputs, Environment::default()).unwrap();
            directives::check(&mut main).unwrap();
            let options = Options::default();
            let mut cx = Context::new(&loader, &options);
            http::convert(main.get("http").unwrap(), &mut cx).unwrap();
            cx.work
        });
        assert_eq!(three - two, two - one);
    }
}
