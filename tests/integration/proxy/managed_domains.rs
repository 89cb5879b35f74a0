//! The warning for a domain that gets no managed certificate.

use crate::harness::Mesh;

#[test]
fn apply_warns_of_a_domain_that_no_certificate_can_match() {
    let mesh = Mesh::start(1);
    let config = "{kind: Listener, name: web, bind: ':8443', protocol: http, tls: internal}\n---\n\
                  {kind: VirtualHost, name: site, domains: [a.test, '*'], \
                  routes: [{respond: {status: 200}}]}";
    let report = mesh.try_apply(config, &["-o", "json"]).ok().json();
    let warnings = report["warnings"].as_array().unwrap();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    let expected = "VirtualHost/site: domains[1]: Listener/web gets no certificate for `*`";
    let text = warnings[0]["text"].as_str().unwrap();
    assert!(text.starts_with(expected), "{text}");
    assert_eq!(warnings[0]["line"], 3);
}
