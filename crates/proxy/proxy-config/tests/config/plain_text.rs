//! Listeners that redirect to HTTPS, and sites that would ask for credentials without it.

use model::ConfigRevision;
use proxy_config::{Compiled, compile, validate_config};
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};

use crate::{compiled, node, set, with};

const LISTENERS: &str = "
{kind: Listener, name: http, bind: ':80', protocol: http}
---
{kind: Listener, name: https, bind: ':443', protocol: http, tls: internal}";
const REDIRECTING: &str =
    "{kind: Listener, name: http, bind: ':80', protocol: http, redirect_to_https: 443}";
const LOGIN: &str = "filters: [{jwt: {jwks: {url: 'https://id.test/keys'}}}],";

fn site(name: &str, fields: &str) -> String {
    format!(
        "{{kind: VirtualHost, name: {name}, domains: [{name}.test], {fields} \
         routes: [respond: {{status: 200}}]}}"
    )
}

#[track_caller]
fn assert_outcome(compiled: &Compiled, method: &str, url: &str, expected: &str) {
    assert!(compiled.rejected.is_empty(), "{:?}", compiled.rejected);
    let mut request = ExplainRequest::get(url).unwrap();
    request.method = method.to_owned();
    let health = |_: &_, _: &_| EndpointHealth::default();
    let outcome = explain(&compiled.config, &request, &health).outcome;
    assert!(outcome.contains(expected), "{url}: {outcome}");
}

#[test]
fn a_redirecting_listener_serves_only_the_hosts_that_name_it() {
    let sites = [site("shop", ""), site("plain", "listeners: [http],")];
    let open = with(&set(LISTENERS), &sites.join("\n---\n"));
    let mut previous = compiled(&open);
    // Each step is compiled from the one before, as on a running node.
    for (listener, shop) in [
        (REDIRECTING, "redirect 308 to https://shop.test/a?b"),
        (
            &REDIRECTING.replace("443", "8443"),
            "redirect 308 to https://shop.test:8443/a?b",
        ),
        (LISTENERS, "respond 200"),
    ] {
        let (config, target) = (with(&open, listener), node("n1", &[]));
        previous = compile(&config, &target, Some(&previous), ConfigRevision(2));
        assert_outcome(&previous, "GET", "http://shop.test/a?b", shop);
        assert_outcome(&previous, "GET", "http://plain.test/", "respond 200");
        assert_outcome(&previous, "GET", "https://shop.test/", "respond 200");
    }
    assert_outcome(&previous, "GET", "http://other.test/", "404");
}

#[test]
fn the_redirect_comes_before_a_login_of_its_listener() {
    let listener = REDIRECTING.replace("bind:", &format!("{LOGIN} bind:"));
    let config = compiled(&set(&listener)).config;
    let listener = config.listeners.values().next().unwrap();
    let host = listener
        .router()
        .unwrap()
        .virtual_host("shop.test")
        .unwrap();
    let filters = &host.route_at(0).unwrap().filters;
    assert_eq!(filters.chain(listener.filters()).count(), 0);
}

#[test]
fn a_redirect_without_a_code_keeps_the_method_and_the_body() {
    let host = "{kind: VirtualHost, name: a, domains: [a.test], routes: [
        {match: {path: /fixed}, redirect: {host: b.test, code: 301}}, {redirect: {host: b.test}}],
        expect: [{get: /, method: POST, status: 308}, {get: /, method: POST, status: 301}]}";
    let compiled = compiled(&with(&set(LISTENERS), host));
    assert_outcome(&compiled, "GET", "http://a.test/", "redirect 301");
    assert_outcome(&compiled, "POST", "http://a.test/", "redirect 308");
    assert_outcome(&compiled, "POST", "http://a.test/fixed", "redirect 301");
}

#[test]
fn only_a_new_and_unintended_login_in_plain_text_is_an_error() {
    let errors = |before: &[&str], change: &str| {
        let before = (before.iter()).fold(set(LISTENERS), |all, it| with(&all, it));
        let after = validate_config(&with(&before, change)).unwrap();
        let errors = after.exposures_since(&validate_config(&before).unwrap());
        Vec::from_iter(errors.iter().map(ToString::to_string))
    };
    let private = site("shop", LOGIN);
    let found = errors(&[], &private);
    assert!(found[0].contains("`listeners: [https]`"), "{found:?}");
    assert_eq!(errors(&[&site("shop", "")], &private), found);
    assert_eq!(errors(&[REDIRECTING, &private], LISTENERS), found);
    let found = errors(&[], &site("shop", &format!("namespace: a, {LOGIN}")));
    assert!(found[0].contains("[default/https]`, or give"), "{found:?}");

    let local = "{kind: Listener, name: http, bind: '127.0.0.1:80', protocol: http}";
    let without_tls = "{kind: Listener, name: https, bind: ':443', protocol: http}";
    // HTTPS that is added later must not leave the login on the plain port.
    assert_eq!(errors(&[without_tls, &private], LISTENERS).len(), 1);
    for before in [REDIRECTING, local, without_tls, &private] {
        let edited = private.replace("200", "204");
        assert_eq!(errors(&[before], &edited), [""; 0], "{before}");
    }
    for fields in ["listeners: [https],", "listeners: [http, https],"] {
        assert_eq!(
            errors(&[], &site("shop", &format!("{fields} {LOGIN}"))),
            [""; 0]
        );
    }
    assert_eq!(errors(&[], &site("shop", "")), [""; 0]);
}

fn redirect_warnings(before: &[&str], change: &str) -> Vec<String> {
    let before = (before.iter()).fold(set(LISTENERS), |all, it| with(&all, it));
    let after = validate_config(&with(&before, change)).unwrap();
    let warnings = after.plain_text_warnings_since(&validate_config(&before).unwrap());
    warnings.iter().map(ToString::to_string).collect()
}

#[test]
fn a_new_redirect_warns_of_a_site_that_stays_in_plain_text() {
    let plain = site("shop", "listeners: [http],");
    let found = redirect_warnings(&[&plain], REDIRECTING);
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].contains("VirtualHost/shop"), "{found:?}");
    assert!(found[0].contains("Listener/http does not"), "{found:?}");

    let listener = REDIRECTING.replace("http, bind: ':80'", "other, bind: ':81'");
    let added = [listener, site("shop", "listeners: [other],")].join("\n---\n");
    assert_eq!(redirect_warnings(&[], &added).len(), 1);
}

#[test]
fn a_redirect_does_not_warn_twice_or_of_a_site_with_https() {
    let plain = site("shop", "listeners: [http],");
    assert_eq!(redirect_warnings(&[REDIRECTING], &plain), [""; 0]);
    let edited = REDIRECTING.replace("443", "8443");
    assert_eq!(redirect_warnings(&[REDIRECTING, &plain], &edited), [""; 0]);

    let secure = site("shop", "listeners: [https],").replace("name: shop", "name: secure");
    for sites in [
        site("shop", ""),
        site("shop", "listeners: [http, https],"),
        format!("{plain}\n---\n{secure}"),
        plain.replace(
            "respond: {status: 200}",
            "redirect: {scheme: https, host: new.test}",
        ),
    ] {
        assert_eq!(
            redirect_warnings(&[&sites], REDIRECTING),
            [""; 0],
            "{sites}"
        );
    }
}
