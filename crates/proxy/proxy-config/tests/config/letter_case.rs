//! A path that differs only in case from a protected one.

use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};

use crate::{BASE, compiled, set, with};

const LOGIN: &str = "{jwt: {jwks: {url: 'https://id.test/keys'}}}";

/// Checks which of the paths get a 400 from a site with these filters and first routes.
#[track_caller]
fn check(filters: &str, routes: &str, refused: &[&str], served: &[&str]) {
    let host = format!(
        "{{kind: VirtualHost, name: shop, domains: [shop.test], filters: [{filters}], \
         routes: [{routes} {{to: a}}]}}"
    );
    let compiled = compiled(&with(&set(BASE), &host.replace("LOGIN", LOGIN)));
    assert!(compiled.rejected.is_empty(), "{:?}", compiled.rejected);
    for path in refused.iter().chain(served) {
        let request = ExplainRequest::get(&format!("http://shop.test{path}")).unwrap();
        let health = |_: &_, _: &_| EndpointHealth::default();
        let outcome = explain(&compiled.config, &request, &health).outcome;
        let is_refused = outcome.starts_with("400") && outcome.contains("only in case");
        assert_eq!(is_refused, refused.contains(path), "{path}: {outcome}");
    }
}

#[test]
fn another_spelling_does_not_pass_a_protected_route() {
    for protection in ["to: a, filters: [LOGIN]", "respond: {status: 403}"] {
        for condition in [
            "path_prefix: /admin",
            "path_prefix: /Admin",
            "path_template: '/Admin/{page}'",
            "path_regex: '/admin/.*'",
        ] {
            let route = format!("{{match: {{{condition}}}, {protection}}},");
            let [own, other] = match condition.contains("Admin") {
                true => ["/Admin/X", "/admin/x"],
                false => ["/admin/X", "/Admin/x"],
            };
            let served = [own, "/ADMINS/x", "/Shop/Admin", "/caf%C3%A9"];
            check("", &route, &["/ADMIN/x", other], &served);
        }
    }
}

#[test]
fn another_spelling_does_not_pass_a_rule() {
    let denial = "{authorize: {deny: [{path_prefix: /admin}]}}";
    check(denial, "", &["/ADMIN", "/Admin/a"], &["/admin", "/Other"]);
    let exception = "{authorize: {allow: [{path_prefix: /app, unless: {path: /app/keys}}]}}";
    check(exception, "", &["/app/Keys"], &["/app/Key", "/APP/keys"]);
    let public = "{match: {path_prefix: /Admin}, to: b},";
    check(denial, public, &["/ADMIN"], &["/Admin/a"]);
    let writes = "{authorize: {deny: [{path_prefix: /admin, methods: [POST]}]}}";
    check(writes, "", &[], &["/ADMIN"]);
    let trial = "{authorize: {dry_run: true, deny: [{path_prefix: /admin}]}}";
    check(trial, "", &[], &["/ADMIN"]);
}

#[test]
fn a_spelling_that_evades_nothing_is_served() {
    check("", "{match: {path_prefix: /api}, to: b},", &[], &["/API"]);
    let public = "{match: {path_prefix: /public}, skip_filters: [jwt], to: a},";
    check("LOGIN", public, &[], &["/PUBLIC", "/public/A"]);
    let both = "{match: {path_prefix: /admin}, to: a, filters: [LOGIN]}, \
                {match: {path_prefix: /Admin}, to: b},";
    check("", both, &["/ADMIN"], &["/Admin", "/admin"]);
    let writes = "{match: {path_prefix: /admin, methods: [POST]}, to: a, filters: [LOGIN]},";
    check("", writes, &[], &["/ADMIN"]);
}
