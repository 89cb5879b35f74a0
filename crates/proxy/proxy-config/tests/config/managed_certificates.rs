//! `tls: auto` and `tls: internal`: their forms, and which certificates a config needs.

use std::sync::Arc;

use proxy_config::compiled::{AcmeIssuer, ChallengeType, Issuer, managed_certificates};
use proxy_config::{
    ConfigSet, Kind, Selection, SelectorTerms, compile, parse_documents, validate_config,
};

use crate::{compiled, node, set, texts, with, without};

fn listener(tls: &str) -> String {
    format!("{{kind: Listener, name: web, bind: ':443', protocol: http, tls: {tls}}}")
}

fn host(name: &str, fields: &str) -> String {
    format!("{{kind: VirtualHost, name: {name}, {fields}, routes: [{{respond: {{status: 200}}}}]}}")
}

fn site(tls: &str, domains: &str) -> ConfigSet {
    with(
        &set(&listener(tls)),
        &host("shop", &format!("domains: {domains}")),
    )
}

fn hosts(set: &ConfigSet) -> Vec<String> {
    let ids = managed_certificates(set).into_keys();
    ids.map(|id| id.host.to_string()).collect()
}

fn acme(set: &ConfigSet) -> Arc<AcmeIssuer> {
    let (id, certificate) = managed_certificates(set).pop_first().unwrap();
    assert!(compiled(set).config.needs_certificate(&id.issuer, &id.host));
    match certificate.issuer {
        Issuer::Acme(acme) => acme,
        Issuer::Internal => panic!("not ACME"),
    }
}

#[test]
fn the_short_form_is_canonical() {
    for tls in [
        "auto",
        "AUTO",
        "{issuer: auto}",
        "{issuer: auto, strict_sni: true}",
    ] {
        let resource = parse_documents("in.yaml", &listener(tls))
            .unwrap()
            .remove(0);
        let json = String::from_utf8(resource.canonical_json()).unwrap();
        assert_eq!(json.contains(r#""tls":"auto""#), !tls.contains("sni"));
    }
}

#[test]
fn invalid_settings_name_the_field_and_a_remedy() {
    let auto = |acme: &str| listener(&format!("{{issuer: auto, acme: {{{acme}}}}}"));
    for (text, expected) in [
        (
            listener("true"),
            "tls: unknown value `true`; write `tls: auto`",
        ),
        (listener("{isuer: auto}"), "did you mean `issuer`"),
        (
            listener("{issuer: internal, acme: {}}"),
            "tls.acme: applies only",
        ),
        (
            listener("auto").replace("http", "tcp, to: a"),
            "of an http listener",
        ),
        (
            auto("directory: 'http://ca.test/'"),
            "directory: ACME requires TLS",
        ),
        (auto("email: 'a@b.test,c@d.test'"), "email: invalid email"),
        (auto("dns: {}"), "dns: exactly one way"),
        (auto("dns: {command: /bin/true}"), "unknown field `command`"),
        (
            auto("dns: {use_command: true, domains: ['*.a.test']}"),
            "domains: expected DNS names",
        ),
        (
            auto("dns: {use_command: true, resolvers: [a.test]}"),
            "resolvers: expected up to 3",
        ),
        (auto("challenges: []"), "challenges: the list is empty"),
        (auto("challenges: [dns-01]"), "unknown value `dns-01`"),
        (
            auto("external_account: {key_id: '', key_file: /k}"),
            "invalid key id",
        ),
    ] {
        let errors = texts(&parse_documents("in.yaml", &text).unwrap_err());
        assert!(errors[0].contains(expected), "{text}: {errors:?}");
    }
    for text in [
        auto("trusted_ca: ca"),
        "{kind: Defaults, acme: {trusted_ca: ca}}".into(),
    ] {
        let errors = texts(&validate_config(&set(&text)).unwrap_err());
        assert!(
            errors[0].contains("acme.trusted_ca: there is no Secret"),
            "{errors:?}"
        );
    }
}

#[test]
fn each_issuer_certifies_what_it_can_and_the_rest_is_a_warning() {
    let domains = "[A.test, 'a.test:8443', 'b.test:8443', '*.c.test', 10.0.0.1, '[::1]', 'd.*', '*', e_f.test]";
    for (tls, expected, warnings) in [
        ("auto", &["a.test", "b.test"][..], 6),
        (
            "internal",
            &["*.c.test", "10.0.0.1", "::1", "a.test", "b.test"],
            3,
        ),
    ] {
        let set = site(tls, domains);
        assert_eq!(hosts(&set), expected);
        assert_eq!(validate_config(&set).unwrap().warnings().len(), warnings);
        let config = compiled(&set).config;
        for (id, certificate) in managed_certificates(&set) {
            assert_eq!(certificate.listeners.len(), 1);
            assert!(config.needs_certificate(&id.issuer, &id.host), "{id:?}");
            assert!(!config.needs_certificate("other", &id.host));
        }
        assert!(hosts(&without(&set, Kind::Listener, "web")).is_empty());
    }
}

#[test]
fn a_node_needs_only_the_certificates_of_its_own_virtual_hosts() {
    let mut set = site("internal", "[a.test]");
    for text in [
        "{kind: Listener, name: plain, bind: ':80', protocol: http}".to_owned(),
        host("plain", "domains: [plain.test], listeners: [plain]"),
        host("edge", "domains: [edge.test], nodes: {tier: edge}"),
    ] {
        set = with(&set, &text);
    }
    assert_eq!(hosts(&set), ["a.test", "edge.test"]);
    let needs = |labels| {
        let compiled = compile(&set, &node("n1", labels), None, model::ConfigRevision(1));
        compiled.config.needs_certificate("internal", "edge.test")
    };
    assert!(needs(&["tier=edge"]) && !needs(&[]));
}

#[test]
fn a_listener_inherits_credentials_only_for_the_same_directory() {
    let defaults = "{kind: Defaults, acme: {directory: 'https://one.test/', email: a@b.test, \
                    trusted_ca: /ca.pem, external_account: {key_id: k, key_file: /k}}}";
    let before = site("{issuer: auto, acme: {challenges: [http-01]}}", "[a.test]");
    assert!(acme(&before).directory.to_string().contains("letsencrypt"));
    let after = with(&before, defaults);
    let same = acme(&after);
    assert_eq!(same.directory.to_string(), "https://one.test/");
    assert!(same.trusted_ca.is_some() && same.external_account.is_some());
    assert_eq!(*same.challenges, [ChallengeType::Http01]);
    // The listener itself has not changed, and must follow the Defaults.
    let previous = compiled(&before);
    let next = compile(
        &after,
        &node("n1", &[]),
        Some(&previous),
        model::ConfigRevision(2),
    );
    assert!(
        next.config
            .needs_certificate(&Issuer::Acme(same).id(), "a.test")
    );

    let other = listener("{issuer: auto, acme: {directory: 'https://two.test/'}}");
    let other = acme(&with(&after, &other));
    assert!(other.trusted_ca.is_none() && other.external_account.is_none());
    assert_eq!(other.email.as_deref(), Some("a@b.test"));
}

#[test]
fn http_01_comes_first_only_with_a_listener_for_it() {
    let set = site("auto", "[a.test]");
    assert_eq!(acme(&set).challenges[0], ChallengeType::TlsAlpn01);
    let set = with(
        &set,
        "{kind: Listener, name: plain, bind: ':80', protocol: http}",
    );
    assert_eq!(acme(&set).challenges[0], ChallengeType::Http01);
}

#[test]
fn dns_01_adds_wildcards_and_its_key_is_not_selected_for_agents() {
    let settings = "acme: {dns: {domains: [A.test.], \
                    rfc2136: {server: 'ns.test:53', key_name: k, key: {secret: tsig, key: k}}}}";
    for text in [
        format!("{{kind: Defaults, {settings}}}"),
        listener(&format!("{{issuer: auto, {settings}}}")),
    ] {
        let set = with(&site("auto", "['*.a.test', '*.ba.test', b.test]"), &text);
        let errors = texts(&validate_config(&set).unwrap_err());
        assert!(errors[0].contains("there is no Secret"), "{errors:?}");
        let set = with(&set, "{kind: Secret, name: tsig, values: {k: AAAA}}");
        assert_eq!(hosts(&set), ["*.a.test", "b.test"]);
        assert_eq!(validate_config(&set).unwrap().warnings().len(), 1);
        assert!(acme(&set).dns.as_ref().unwrap().key.is_some());

        let mut selection = Selection::new(SelectorTerms::default().class_of(&node("a", &[])));
        selection.advance(&set);
        assert_eq!(selection.resources().of_kind(Kind::Secret).count(), 0);
        validate_config(selection.resources()).unwrap();
    }
}
