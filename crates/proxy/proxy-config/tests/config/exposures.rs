//! Config that seems to protect something and does not is refused, but stored config still loads.

use proxy_config::validate_config;

use crate::{set, with};

const BASE: &str = "
{kind: Listener, name: web, bind: ':80', protocol: http}
---
{kind: Cluster, name: app, endpoints: ['10.0.0.1:80']}";
const LOGIN: &str = "filters: [{jwt: {jwks: {url: 'https://id.test/keys'}}}]";

fn host(routes: &str) -> String {
    let routes = routes.replace("LOGIN", LOGIN);
    format!("{{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{routes}]}}")
}

/// The fields for which `change` is refused after `stored`.
fn refused(stored: &str, change: &str) -> Vec<String> {
    let before = with(&set(BASE), stored);
    let [after, before] = [&with(&before, change), &before].map(|it| validate_config(it).unwrap());
    let errors = after.exposures_since(&before);
    errors.into_iter().map(|it| it.path).collect()
}

#[test]
fn an_access_check_that_its_requests_would_miss_is_refused() {
    for (routes, field) in [
        (
            "{match: {path: /admin/*}, to: app, LOGIN}, {to: app}",
            "routes[0].match.path",
        ),
        (
            "{match: {path_regex: /admin/*}, respond: {status: 403}}, {to: app}",
            "routes[0].match.path_regex",
        ),
        (
            "{to: app, filters: [authorize: {deny: [path_prefix: '/users/:id']}]}",
            "routes[0].filters[0].authorize.deny[0].path_prefix",
        ),
        (
            "{to: app}, {match: {path_prefix: /admin}, to: app, LOGIN}",
            "routes[1]",
        ),
    ] {
        assert_eq!(refused(BASE, &host(routes)), [field]);
        // A stored host can still be changed.
        let longer = host(&format!("{{match: {{path: /new}}, to: app}}, {routes}"));
        assert_eq!(refused(&host(routes), &longer), [""; 0]);
    }
}

#[test]
fn the_same_mistakes_are_accepted_where_they_expose_nothing() {
    for routes in [
        "{match: {path: /images/*}, to: app}, {to: app}",
        "{match: {path: /admin/*}, to: app, LOGIN}",
        "{match: {path: /admin/*}, to: app, LOGIN}, {to: app, LOGIN}",
        "{to: app, filters: [authorize: {allow: [path: /public/*]}]}",
        "{to: app}, {match: {path_prefix: /old}, to: app}",
        "{respond: {status: 503}}, {match: {path_prefix: /admin}, to: app, LOGIN}",
        "{to: app}, {respond: {status: 404}}",
    ] {
        assert_eq!(refused(BASE, &host(routes)), [""; 0], "{routes}");
    }
}

#[test]
fn an_internal_host_needs_a_service_and_a_segment_must_say_where_its_members_are() {
    let internal = host("{to: app}").replace("shop.test", "shop.skein");
    assert_eq!(refused(BASE, &internal), ["domains"]);
    assert_eq!(refused("{kind: Service, name: shop}", &internal), [""; 0]);

    let member = "{kind: Service, namespace: pay, name: ledger, labels: {pci: 'true'}}";
    let segment = "{kind: Segment, name: pci, service_labels: {pci: 'true'}}";
    assert_eq!(refused(member, segment), ["service_labels"]);
    let explicit = segment.replace("name: pci", "name: pci, namespaces: [default]");
    assert_eq!(refused(member, &explicit), [""; 0]);
    // A team's labels must not depend on the administrator's Segments.
    assert_eq!(refused(segment, member), [""; 0]);
}
