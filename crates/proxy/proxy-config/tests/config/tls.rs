//! TLS settings and Secrets.

use std::time::Duration;

use proxy_config::compiled::{CertificateSource, CompiledConfig, TlsVersion};
use proxy_config::{Kind, compile, parse_documents, validate_config};
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};
use proxy_inspect::graph::graph;

use crate::{BASE, compiled, node, set, texts, with, without};

fn listener(protocol: &str, tls: &str) -> String {
    format!("kind: Listener\nname: a\nbind: ':443'\nprotocol: {protocol}\ntls: {tls}\n")
}

fn cluster(tls: &str) -> String {
    format!("kind: Cluster\nname: a\nendpoints: [10.0.0.1:80]\ntls: {tls}\n")
}

const PAIR: &str = "{ certificate_chain: /a.pem, private_key: /a.key }";

#[test]
fn validates_tls_settings() {
    let pairs = |rest: &str| format!("{{ certificates: [{PAIR}], {rest} }}");
    for (text, expected) in [
        (listener("http", "{}"), "the list is empty or missing"),
        (
            listener("http", "{ certificates: [] }"),
            "tls.certificates: the list is empty",
        ),
        (
            listener("http", &format!("{{ certificates: [{PAIR}, {PAIR}] }}")),
            "tls.certificates[1]: `/a.pem` is given twice",
        ),
        (
            listener(
                "http",
                "{ certificates: [{ certificate_chain: a.pem, private_key: /b }] }",
            ),
            "tls.certificates[0].certificate_chain: \"a.pem\" is not an absolute file path",
        ),
        (
            listener("http", &pairs("alpn: [spdy]")),
            "tls.alpn[0]: an http listener does not support `spdy`",
        ),
        (
            listener("http", &pairs("minimum_version: '1.1'")),
            "tls.minimum_version: ",
        ),
        (
            listener("http", &pairs("handshake_timeout: 0s")),
            "tls.handshake_timeout: duration is zero",
        ),
        (
            listener("http", &pairs("client_certificate: { mode: required }")),
            "tls.client_certificate: `trusted_ca` is missing",
        ),
        (
            listener(
                "http",
                &pairs("client_certificate: { trusted_ca: /ca, subject_alt_names: ['*'] }"),
            ),
            "subject_alt_names[0]: \"*\" is not a subject alternative name",
        ),
        (
            "{kind: Cluster, name: a, http: auto, endpoints: ['10.0.0.1:80']}".into(),
            "http: `auto` negotiates the version in the TLS handshake; add `tls`, or use h1",
        ),
        (
            "{kind: Cluster, name: a, http: h2, tls: {alpn: [http/1.1]}, endpoints: \
             ['10.0.0.1:80']}"
                .into(),
            "tls.alpn: `http: h2` requires h2 in ALPN",
        ),
        (cluster("{ sni: 10.0.0.1 }"), "tls.sni: not a host name"),
        (
            cluster("{ sni: '*.a.example' }"),
            "tls.sni: not a host name",
        ),
        (
            cluster("{ subject_alt_names: ['spiffe://'] }"),
            "is not a subject alternative name",
        ),
    ] {
        let errors = parse_documents("test", &text).unwrap_err();
        let lines = texts(&errors);
        assert!(
            lines.iter().any(|line| line.contains(expected)),
            "{lines:#?} should have {expected}"
        );
    }
}

#[test]
fn optional_tls_cannot_bypass_a_required_client_certificate() {
    let tls = |client: &str| {
        let client = format!("client_certificate: {{ trusted_ca: /ca{client} }}");
        let text = format!("{{ certificates: [{PAIR}], mode: optional, {client} }}");
        parse_documents("test", &listener("http", &text))
    };
    let errors = texts(&tls("").unwrap_err());
    let expected =
        "tls.client_certificate: plaintext clients would bypass the required certificate";
    assert!(errors[0].contains(expected), "{errors:#?}");
    tls(", mode: optional").unwrap();
}

#[test]
fn alpn_follows_the_upstream_http_version() {
    let offered = |http: &str, probe: &str| {
        let text = format!("{}http: {http}\nprobe: {{ {probe} }}\n", cluster("{}"));
        let set = parse_documents("test", &text).unwrap();
        let compiled = compiled(&set.into_iter().collect());
        let cluster = compiled.config.clusters.values().next().unwrap();
        let probe = cluster.probe.as_ref().unwrap();
        let all = [cluster.tls.as_ref(), probe.tls.as_ref()];
        all.map(|tls| tls.unwrap().alpn.join(" "))
    };
    for (http, probe, expected) in [
        ("h1", "tcp: true", ["", ""]),
        ("h2", "tcp: true", ["h2", "h2"]),
        ("auto", "tcp: true", ["h2 http/1.1", "h2 http/1.1"]),
        ("auto", "http: /", ["h2 http/1.1", "h2 http/1.1"]),
        ("h2", "http: /", ["h2", "h2"]),
        // A gRPC health check always uses HTTP/2.
        ("h1", "grpc: ''", ["", "h2"]),
        ("auto", "grpc: ''", ["h2 http/1.1", "h2"]),
    ] {
        assert_eq!(offered(http, probe), expected, "{http} {probe}");
    }
}

#[test]
fn tls_defaults_are_safe() {
    let text = listener("http", &format!("{{ certificates: [{PAIR}] }}"))
        + "---\n"
        + &cluster("{}")
        + "---\nkind: VirtualHost\nname: a\ndomains: ['*']\nroutes: [{ to: a }]\n";
    let set = parse_documents("test", &text)
        .unwrap()
        .into_iter()
        .collect();
    let compiled = compiled(&set);
    let listener = compiled.config.listeners.values().next().unwrap();
    let tls = listener.tls.as_ref().unwrap();
    assert_eq!(tls.minimum_version, TlsVersion::V12);
    assert_eq!(tls.handshake_timeout, Duration::from_secs(10));
    assert!(!tls.strict_sni && tls.client.is_none());
    assert!(tls.alpn.iter().any(|name| &**name == "http/1.1"));
    let CertificateSource::Files { private_key, .. } = &tls.certificates[0] else {
        panic!("{:?}", tls.certificates);
    };
    assert_eq!(&**private_key, "/a.key");
    let cluster = compiled.config.clusters.values().next().unwrap();
    let tls = cluster.tls.as_ref().unwrap();
    assert!(tls.trusted_ca.is_none() && tls.sni.is_none() && tls.alpn.is_empty());
    let drawn = format!("{:?}", graph(&compiled.config));
    assert!(drawn.contains("a http over TLS"), "{drawn}");
}

const PEM: &str = "\"-----BEGIN CERTIFICATE-----\\nTUlJQg==\\n-----END CERTIFICATE-----\\n\"";
const KEY: &str = "\"-----BEGIN PRIVATE KEY-----\\nc2VjcmV0\\n-----END PRIVATE KEY-----\\n\"";

fn secrets(pem: &str) -> String {
    format!(
        "{{kind: Secret, name: own, certificate_chain: {pem}, private_key: {KEY}}}\n\
         ---\n{{kind: Secret, name: ca, trusted_ca: {PEM}}}\n---\n"
    )
}

#[test]
fn secrets_can_replace_files() {
    let uses = "{ certificates: [own], client_certificate: { trusted_ca: ca } }";
    let text = secrets(PEM)
        + &listener("http", uses)
        + "---\n"
        + &cluster("{ trusted_ca: ca, certificate: own }")
        + "---\nkind: VirtualHost\nname: a\ndomains: ['*']\nroutes: [{ to: a }]\n";
    let before = compiled(&set(&text));
    assert!(before.rejected.is_empty(), "{:#?}", texts(&before.rejected));
    let listener = before.config.listeners.values().next().unwrap();
    let tls = listener.tls.as_ref().unwrap();
    assert_eq!(tls.certificates[0].to_string(), "Secret/own");
    let drawn = graph(&before.config);
    let drawn = drawn.to_text();
    assert_eq!(
        drawn.matches("secret own (certificate)").count(),
        2,
        "{drawn}"
    );
    assert_eq!(
        drawn.matches("secret ca (trusted_ca)").count(),
        2,
        "{drawn}"
    );
    assert!(!format!("{:?}", before.config).contains("c2VjcmV0"));

    // A changed Secret reaches every resource that refers to it.
    let renewed = "\"-----BEGIN CERTIFICATE-----\\nTUlJQw==\\n-----END CERTIFICATE-----\\n\"";
    let after = with(before.applied(), &secrets(renewed));
    let after = compile(
        &after,
        &node("n1", &[]),
        Some(&before),
        model::ConfigRevision(2),
    );
    let (old, new) = (&before.config, &after.config);
    assert_ne!(
        old.listeners.values().next().unwrap().tls,
        new.listeners.values().next().unwrap().tls
    );
    let tls = |config: &CompiledConfig| config.clusters.values().next().unwrap().tls.clone();
    assert_ne!(tls(old), tls(new));
    // A referenced Secret cannot be deleted.
    let errors = validate_config(&without(before.applied(), Kind::Secret, "own")).unwrap_err();
    assert!(
        texts(&errors)[0].contains("there is no Secret `own`"),
        "{errors:#?}"
    );
}

#[test]
fn a_changed_secret_among_several_gives_the_same_listener_as_a_new_config() {
    let named = |name: &str, pem: &str| {
        format!(
            "{{kind: Secret, name: {name}, certificate_chain: {pem}, private_key: {KEY}}}\n---\n"
        )
    };
    let all = ["a", "b", "c"].map(|name| named(name, PEM)).concat();
    let files = "{ certificate_chain: /a.pem, private_key: /a.key }";
    let uses = listener("http", &format!("{{ certificates: [a, {files}, b, c] }}"));
    let before = compiled(&set(&(all + &uses)));
    let tls = |config: &CompiledConfig| config.listeners.values().next().unwrap().tls.clone();
    let (target, revision) = (node("n1", &[]), model::ConfigRevision(2));
    let renewed = "\"-----BEGIN CERTIFICATE-----\\nTUlJQw==\\n-----END CERTIFICATE-----\\n\"";
    for name in ["a", "b", "c"] {
        let changed = with(before.applied(), &named(name, renewed));
        let after = compile(&changed, &target, Some(&before), revision);
        assert_ne!(tls(&after.config), tls(&before.config));
        assert_eq!(tls(&after.config), tls(&compiled(&changed).config));

        // The unchanged listener still has its requirements on the Secret.
        let unfit = format!("kind: Secret\nname: {name}\ntrusted_ca: {PEM}\n");
        let after = compile(
            &with(before.applied(), &unfit),
            &target,
            Some(&before),
            revision,
        );
        assert!(texts(&after.rejected)[0].contains("has CAs"));
        assert_eq!(tls(&after.config), tls(&before.config));
    }
}

#[test]
fn a_secret_has_one_use_and_one_namespace() {
    for (fields, expected) in [
        ("", "the Secret is empty"),
        (
            "private_key: KEY",
            "certificate_chain: required with `private_key`",
        ),
        (
            "certificate_chain: PEM",
            "private_key: required with `certificate_chain`",
        ),
        (
            "certificate_chain: PEM, private_key: KEY, trusted_ca: PEM",
            "trusted_ca: a Secret has one use",
        ),
        (
            "certificate_chain: KEY, private_key: KEY",
            "move the key to `private_key`",
        ),
        (
            "trusted_ca: PEM, nodes: [n1]",
            "nodes: a Secret is available wherever it is used",
        ),
        (
            "trusted_ca: PEM, labels: { a: KEY }",
            "this field contains a private key and is not secret",
        ),
    ] {
        let fields = fields.replace("KEY", KEY).replace("PEM", PEM);
        let text = format!("{{kind: Secret, name: a, {fields}}}");
        let errors = texts(&parse_documents("test", &text).unwrap_err()).join("\n");
        assert!(
            errors.contains(expected) && !errors.contains("c2VjcmV0"),
            "{errors}"
        );
    }
    for (tls, expected) in [
        (
            "{ certificates: [ca] }",
            "tls.certificates[0]: Secret/ca has CAs",
        ),
        (
            "{ certificates: [onw] }",
            "there is no Secret `onw`; did you mean `own`?",
        ),
        (
            "{ certificates: [theirs] }",
            "there is no Secret `theirs`; add",
        ),
        (
            "{ certificates: [own], client_certificate: { trusted_ca: own } }",
            "Secret/own has no CAs",
        ),
    ] {
        let theirs =
            format!("{{kind: Secret, namespace: b, name: theirs, trusted_ca: {PEM}}}\n---\n");
        let text = theirs + &secrets(PEM) + &listener("http", tls);
        let errors = texts(&validate_config(&set(&text)).unwrap_err()).join("\n");
        assert!(errors.contains(expected), "{errors}");
    }
}

#[test]
fn explain_shows_upstream_tls_without_the_key() {
    let explained = |tls: &str| {
        let to_it = "{kind: VirtualHost, name: b, domains: [b.test], routes: [{to: safe}]}";
        let cluster = cluster(tls).replace("name: a", "name: safe");
        let config = compiled(&with(&set(BASE), &format!("{to_it}\n---\n{cluster}"))).config;
        let request = ExplainRequest::get("http://b.test/").unwrap();
        let explanation = explain(&config, &request, &|_, _| EndpointHealth::default());
        let explained_tls = explanation.chosen.as_ref().unwrap().targets[0].tls.clone();
        (explained_tls.unwrap(), explanation.to_string())
    };
    let (tls, text) = explained(
        "{ sni: api.internal, trusted_ca: /ca.pem, subject_alt_names: [api.internal, \
         b.internal], certificate: { certificate_chain: /own.pem, private_key: /own.key }, \
         minimum_version: TLSv1_3 }",
    );
    assert_eq!(tls.sni.as_deref(), Some("api.internal"));
    assert_eq!(tls.certificate.as_deref(), Some("/own.pem"));
    let line = "  TLS: server name api.internal, requiring a certificate issued by a CA from /ca.pem for api.internal or b.internal, client certificate /own.pem; TLSv1_3 or newer\n";
    assert!(text.contains(line), "{text}");
    assert!(!text.contains("/own.key"), "{text}");
    let (_, text) = explained("{}");
    let line = "  TLS: server name the endpoint address, requiring a certificate issued by a CA from the system, no client certificate; TLSv1_2 or newer\n";
    assert!(text.contains(line), "{text}");
}

#[test]
fn fingerprints_are_read_as_openssl_prints_them() {
    let digits = "ab".repeat(32);
    let printed = format!("sha256 Fingerprint={}", ["AB"; 32].join(":"));
    let pinning = |pins: &str, rest: &str| {
        parse_documents(
            "test",
            &cluster(&format!("{{ pinned_sha256: [{pins}]{rest} }}")),
        )
    };
    let resources = pinning(&format!("'{printed}'"), "").unwrap();
    assert_eq!(resources, pinning(&digits, "").unwrap());
    let compiled = compiled(&resources.into_iter().collect());
    let cluster = compiled.config.clusters.values().next().unwrap();
    assert_eq!(cluster.tls.as_ref().unwrap().pinned_sha256.concat(), digits);
    for (pins, rest, expected) in [
        ("ab".repeat(20), "", "not a SHA-256 fingerprint"),
        (format!("{digits}, '{printed}'"), "", "is given twice"),
        (
            digits.clone(),
            ", trusted_ca: /ca",
            "`trusted_ca` has no effect",
        ),
        (
            digits,
            ", subject_alt_names: [a]",
            "`subject_alt_names` has no effect",
        ),
    ] {
        let errors = texts(&pinning(&pins, rest).unwrap_err());
        assert!(errors[0].contains(expected), "{errors:?}");
    }
}
