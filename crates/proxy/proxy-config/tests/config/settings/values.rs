//! Templates, and whole Secrets as variables.

use proxy_config::settings::TemplatePart;

use super::*;

const SECRETS: &str = r#"[{kind: Service, name: api},
    {kind: Secret, name: db, values: {password: "p@/ %\n", a.b: dotted, A: first, B: first}},
    {kind: Secret, name: x.y, values: {B: second, EMPTY: ""}}]"#;

fn variable(fields: &str, name: &str) -> String {
    let config = compiled(&with(&set(SECRETS), &settings(fields))).config;
    let bytes = match &config.settings[&named("api")].env[name] {
        SettingValue::Text(text) => text.as_bytes().to_vec(),
        SettingValue::Secret(secret) => secret.value.plain().unwrap().to_vec(),
        SettingValue::Template(parts) => Vec::from_iter(parts.iter().flat_map(|it| match it {
            TemplatePart::Text(text) => text.as_bytes().to_vec(),
            TemplatePart::Secret(secret, how) => how.encode(secret.value.plain().unwrap()),
        })),
    };
    String::from_utf8(bytes).unwrap()
}

fn render(template: &str) -> String {
    variable(
        &format!("env: {}", json!({"T": {"template": template}})),
        "T",
    )
}

#[test]
fn a_template_replaces_only_references() {
    let foreign = "$host ${host} ${VAR:-a.b} ${F%.txt} ${F/a.b/c} $$ $${A} ${db.A";
    for (template, expected) in [
        (foreign, foreign),
        ("u:${db.password}@h", "u:p@/ %@h"),
        ("u:${db.password|url}@h", "u:p%40%2F%20%25@h"),
        ("${db.a.b}${x.y/B}", "dottedsecond"),
        ("$${db.A} $$${db.A} $$$${db.A}", "${db.A} $first $${db.A}"),
        ("${VAR:-${db.A}}", "${VAR:-first}"),
    ] {
        assert_eq!(render(template), expected);
    }
    assert_eq!(variable("env: {T: '${db.A}'}", "T"), "${db.A}");
    assert!(parse_documents("in", &settings("env: {T: {template: '${db.A|uri}'}}")).is_err());
}

#[test]
fn env_wins_over_secrets_and_a_later_secret_over_an_earlier() {
    let fields = "env: {A: own}\nenv_from: [{secret: db}, {secret: x.y}]";
    let values = ["A", "B", "a.b", "EMPTY"].map(|it| variable(fields, it));
    assert_eq!(values, ["own", "second", "dotted", ""]);
}

#[test]
fn a_secret_cannot_break_the_settings_that_use_it() {
    let (whole, part) = (
        "env_from: [{secret: db}]",
        "env: {T: {template: '${db.A|url}'}}",
    );
    let many = Vec::from_iter((0..1000).map(|it| format!("K{it}: a"))).join(", ");
    let crowded = format!("{whole}\nenv: {{A: a}}");
    for (fields, values, expected) in [
        (whole, "1A: a".to_owned(), "not a variable name"),
        (whole, "A: {base64: AA==}".to_owned(), "NUL"),
        (whole, format!("A: {}", "x".repeat(131_000)), "exceeds"),
        (crowded.as_str(), many, "more than 1000 variables"),
        (part, "B: a".to_owned(), "has no value `A`"),
        (part, format!("A: {}", "x".repeat(50_000)), "exceeds"),
    ] {
        let base = with(&set(SECRETS), &settings(fields));
        let secret = format!("{{kind: Secret, name: db, values: {{{values}}}}}");
        let errors = texts(&next(&with(&base, &secret), &compiled(&base)).rejected).concat();
        assert!(errors.contains(expected), "{expected}: {errors}");
    }
}

proptest! {
    #[test]
    fn text_without_a_dot_stays_around_a_reference(text in "[$a{}|/é]{0,12}") {
        let rendered = render(&format!("{text} ${{db.A}}{text}"));
        prop_assert_eq!(rendered, format!("{text} first{text}"));
    }
}
