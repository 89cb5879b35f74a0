//! The values of Secrets, and the headers that refer to them.

use proptest::prelude::*;
use proxy_config::secret::{SECRET_BYTES_MAX, SecretValue, SecretValueSource};
use proxy_config::{PrivateKey, compile, parse_documents, parse_value, validate_config};

use crate::{compiled, named, node, set, texts, with};

const USERS: &str = "
{kind: Cluster, name: a, endpoints: [10.0.0.1:80], headers: {request: {set: {x: {secret: s, key: k}}}}}
---
{kind: Defaults, tracing: {otlp: 'http://127.0.0.1:1', headers: {x: {secret: s, key: k}}}}";

fn secret(values: &str) -> String {
    format!("kind: Secret\nname: s\nvalues: {values}")
}

#[test]
fn errors_do_not_quote_a_value() {
    let large = format!("{{k: hunter2{}}}", "a".repeat(SECRET_BYTES_MAX));
    for (values, part) in [
        ("hunter2", "expected a map"),
        ("[hunter2]", "expected a map"),
        ("{k=hunter2}", "expected a map"),
        ("{k: a,hunter2}", "expected a map"),
        ("{k: {hunter2}}", "expected a map"),
        ("{k=hunter2: a}", "a key is invalid"),
        ("\n  k: !hunter2", "in quotes"),
        ("\n  k: *hunter2", "not valid YAML"),
        ("\n  k: !a!hunter2", "not valid YAML"),
        ("\n  k: \"hunter2", "not valid YAML"),
        ("{k: {base64: hunter2}}", "not valid base64"),
        ("{k: 'sealed:hunter2'}", "malformed"),
        ("{k: '(not shown, version 1)'}", "left out"),
        (&large, "limit of 512 KiB"),
    ] {
        let errors = texts(&parse_documents("in", &secret(values)).unwrap_err()).concat();
        assert!(
            errors.contains(part) && !errors.contains("hunter2"),
            "{errors}"
        );
    }
    let json = br#"{"kind":"Secret","name":"s","values":{"pin":4711}}"#;
    let errors = parse_value("/skein/config/default/Secret/s", json).unwrap_err();
    assert!(!texts(&errors).concat().contains("4711"));
}

#[test]
fn a_header_needs_a_value_of_one_line_and_only_requests_take_one() {
    let check = |values| validate_config(&with(&set(USERS), &secret(values)));
    check(r#"{k: "\ufeffa b\r\n"}"#).unwrap();
    for (values, part) in [
        (r#"{k: "a\nb"}"#, "not a valid header value"),
        (r#"{k: "a\n\n"}"#, "not a valid header value"),
        ("{k: ''}", "not a valid header value"),
        ("{kk: a}", "has no value `k`; did you mean `kk`?"),
    ] {
        let errors = texts(&check(values).unwrap_err());
        assert_eq!(
            errors.iter().filter(|it| it.contains(part)).count(),
            2,
            "{errors:?}"
        );
    }
    let errors = parse_documents("in", &USERS.replace("request", "response")).unwrap_err();
    assert!(texts(&errors)[0].contains("would reveal the Secret"));
}

#[test]
fn a_changed_value_reaches_every_header() {
    let before = compiled(&with(&set(USERS), &secret("{k: old}")));
    let changed = with(before.applied(), &secret("{k: new}"));
    let after = compile(
        &changed,
        &node("n1", &[]),
        Some(&before),
        model::ConfigRevision(2),
    );
    let headers = after.config.secret_headers.values().flatten();
    let values: Vec<_> = headers.map(|it| it.source.value.plain().unwrap()).collect();
    assert_eq!(values, [b"new", b"new"]);
}

proptest! {
    #[test]
    fn any_bytes_survive_serialization_and_sealing(bytes: Vec<u8>, fingerprint: u64) {
        let stored = |value: SecretValue| -> SecretValue {
            serde_json::from_str(&serde_json::to_string(&value).unwrap()).unwrap()
        };
        let sealed = stored(SecretValue::new(&bytes)).seal(&named("s"), "k", fingerprint, |_, text| {
            PrivateKey::from_sealed("0000000000000000", &format!("A{text}")).ok()
        });
        let value = stored(sealed.unwrap());
        let source = SecretValueSource { name: named("s"), key: "k".into(), value };
        prop_assert_eq!(source.len(), bytes.len());
        prop_assert_eq!(source.open(|_, it| Some(it.sealed()?.1[1..].into())), Ok(bytes));
    }
}
