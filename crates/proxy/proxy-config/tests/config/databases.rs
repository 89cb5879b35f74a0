//! Probes that select a role: steps, another port and failing closed.

use proxy_config::parse_documents;

use crate::{BASE, compiled, named, set, with};

fn cluster(probe: &str) -> String {
    format!("{{kind: Cluster, name: a, endpoints: ['10.0.0.1:80'], probe: {probe}}}")
}

#[test]
fn a_probe_is_described_without_what_it_sends() {
    let text = cluster(
        r#"{steps: [{send: "AUTH x\r\n", expect_hex: "1B 0d0a"}], port: 9, fail_closed: true}"#,
    );
    let compiled = compiled(&with(&set(BASE), &text));
    let cluster = &compiled.config.clusters[&named("a")];
    let probe = cluster.probe.as_ref().unwrap();
    let expected = r#"TCP connect, send 8 bytes, expect "\x1b\r\n" on port 9 every"#;
    assert!(probe.to_string().starts_with(expected), "{probe}");
    assert_eq!((cluster.panic_threshold, probe.is_shared), (0, false));
}

#[test]
fn invalid_probes_are_rejected() {
    let steps = |list: &str| cluster(&format!("{{steps: [{list}]}}"));
    let service = |field| format!("{{kind: Service, name: a, probe: {{tcp: true, {field}}}}}");
    for (text, cause) in [
        (steps(""), "no step checks"),
        (steps("{send: a}"), "no step checks"),
        (steps("{}, {expect: a}"), "the step is empty"),
        (steps("{expect: ''}"), "has 0 bytes"),
        (steps("{expect: a, expect_hex: aa}"), "expect_hex"),
        (steps("{expect_hex: abc}"), "invalid hexadecimal"),
        (steps("{expect_hex: é}"), "invalid hexadecimal"),
        (steps(&"{expect: a},".repeat(17)), "16"),
        (steps(&format!("{{expect: {}}}", "a".repeat(4097))), "4096"),
        (cluster("{http: /, steps: [{expect: a}]}"), "exactly one"),
        (cluster("{tcp: true, port: 0}"), "65535"),
        (
            cluster("{tcp: true, port: 1}").replace("10.0.0.1:80", "unix:/a"),
            "has no port",
        ),
        (
            cluster("{tcp: true, fail_closed: true}, panic_threshold: 1"),
            "disables panic mode",
        ),
        (service("port: 1"), "probe_port"),
        (service("close_sessions: true"), "only to a Cluster"),
    ] {
        let errors = format!("{:?}", parse_documents("in", &text).unwrap_err());
        assert!(errors.contains(cause), "{text}: {errors}");
    }
}
