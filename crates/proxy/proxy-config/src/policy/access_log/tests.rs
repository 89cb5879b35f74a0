//! Tests of the spellings of `access_log`, its errors, formats and conditions.

use std::time::Duration;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::format::Segment;
use super::operator::{Header, StandardField};
use super::time_format::TimeFormat;
use super::*;
use crate::kind::Spec;
use crate::kind::resource::Resource;
use crate::pipeline::parse::{parse_documents, parse_value};

fn parse(access_log: &str) -> Result<Resource, Vec<String>> {
    let text = format!("kind: Defaults\naccess_log: {access_log}\n");
    match parse_documents("in.yaml", &text) {
        Ok(mut resources) => Ok(resources.remove(0)),
        Err(errors) => Err(errors.iter().map(ToString::to_string).collect()),
    }
}

fn compile(access_log: &str) -> Arc<[AccessLog]> {
    match &parse(access_log).unwrap().spec {
        Spec::Defaults(spec) => spec.access_log.as_ref().unwrap().compile(),
        _ => unreachable!("the kind is Defaults"),
    }
}

#[test]
fn every_spelling_has_one_stored_form() {
    for (written, stored) in [
        ("json", json!("json")),
        ("JSON", json!("json")),
        ("{}", json!("json")),
        ("[json]", json!("json")),
        ("off", json!("none")),
        ("[]", json!("none")),
        ("{ format: TEXT }", json!({ "format": "envoy" })),
        (
            r#"{ format: "%DURATION%\n" }"#,
            json!({ "format": "%DURATION%" }),
        ),
        (
            r"{ format: '%DURATION%\n' }",
            json!({ "format": "%DURATION%" }),
        ),
        (
            "{ file: /etcetera/a.log }",
            json!({ "path": "/etcetera/a.log" }),
        ),
        ("{ path: stdout }", json!({ "path": "/dev/stdout" })),
        (
            "[json, { path: /a.log }]",
            json!([{}, { "path": "/a.log" }]),
        ),
        ("{ when: errors }", json!({ "when": { "errors": true } })),
        (
            "{ when: [errors, { status: 3xx, flags: uh, sample_percent: 5% }] }",
            json!({ "when": [
                { "errors": true },
                { "statuses": ["300-399"], "flags": ["UH"], "sample_percent": 5 },
            ] }),
        ),
        (
            "{ fields: { z: '%DURATION%', a: web } }",
            json!({ "fields": [{ "z": "%DURATION%" }, { "a": "web" }] }),
        ),
        (
            "{ format: json, fields: [time, { id: '%TRACE_ID%' }] }",
            json!({ "format": "json", "fields": ["time", { "id": "%TRACE_ID%" }] }),
        ),
    ] {
        let resource = parse(written).unwrap();
        let canonical = resource.canonical_json();
        let value: Value = serde_json::from_slice(&canonical).unwrap();
        assert_eq!(value["access_log"], stored, "{written}");
        assert_eq!(parse_value(&resource.key(), &canonical).unwrap(), resource);
    }
}

#[test]
fn each_mistake_gets_one_error_with_a_remedy() {
    for (written, expected) in [
        ("jsn", "did you mean `json`?"),
        ("/var/log/a.log", r#"write { path: "/var/log/a.log" }"#),
        ("{ json_format: {} }", "here it is `fields`"),
        ("{ path: /etc/cron.d/a.log }", "is in a system directory"),
        ("{ format: '%DURATON%' }", "did you mean `%DURATION%`?"),
        ("{ format: '%duration%' }", "did you mean `%DURATION%`?"),
        ("{ format: '%FILTER_STATE(a)%' }", "unknown operator"),
        ("{ format: '%DURATION(a)%' }", "takes no argument"),
        ("{ format: '%REQ%' }", "like `%REQ(user-agent)%`"),
        ("{ format: '%REQ(a b)%' }", "is not a header name"),
        ("{ format: '%REQ(a):x%' }", "complete operator"),
        ("{ format: '%REQ(a%' }", "complete operator"),
        ("{ format: '100%' }", "%% for a percent sign"),
        ("{ format: '%START_TIME(%Y%n)%' }", "is not a time format"),
        ("{ format: '%START_TIME(%Q)%' }", "is not a time format"),
        ("{ format: '%FIELD(usr)%' }", "did you mean `user`?"),
        (r#"{ format: "%DURATION%\n%DURATION%" }"#, "line break"),
        ("{ format: $remote_addr }", "has no operator"),
        ("{ format: envoy, fields: [time] }", "mutually exclusive"),
        ("{ fields: [] }", "the list is empty"),
        ("{ fields: {} }", "there are no fields"),
        ("{ fields: [stauts] }", "fields[0]: unknown log field"),
        ("{ fields: [time, { time: a }] }", "given twice"),
        ("{ fields: { a: '%NOPE%' } }", "fields.a: unknown operator"),
        ("{ path: a.log }", "is not an absolute path"),
        ("{ path: /etc/passwd }", "does not end in `.log`"),
        ("{ path: /var/log/../a.log }", "component"),
        ("{ when: slow }", "unknown condition"),
        ("{ when: { flags: [XX] } }", "unknown response flag"),
        ("{ when: { sample_percent: 101 } }", "is not a percentage"),
        ("[json, {}]", "access_log[1]: this log is given twice"),
    ] {
        let errors = parse(written).expect_err(written);
        let is_expected = errors.len() == 1 && errors[0].contains(expected);
        assert!(is_expected, "{written}: {errors:?}");
    }
}

#[test]
fn a_template_is_split_into_text_and_operators() {
    let template: Template = "5%% %REQ(X-A?:PATH):7%%DURATION%.".parse().unwrap();
    let headers = [
        Header::Named("x-a".parse().unwrap()),
        Header::Field(StandardField::Path),
    ];
    let value = |operator, bytes_max| Segment::Value {
        operator,
        bytes_max,
    };
    assert_eq!(
        template.segments(),
        [
            Segment::Text("5% ".into()),
            value(Operator::Request(headers.into()), Some(7)),
            value(Operator::Duration, None),
            Segment::Text(".".into()),
        ]
    );
}

#[test]
fn time_formats_have_the_specifiers_of_envoy() {
    for (format, expected) in [
        (
            "%Y/%m/%dT%H:%M:%S%z %s",
            "1994/11/06T08:49:37+0000 784111777",
        ),
        ("%s.%3f %1f %f", "784111777.012 0 012345678"),
        ("%F%ET%H:%M:%E6S%Ez", "1994-11-06T08:49:37.012345+00:00"),
        ("%d/%b/%Y 5%% %Z", "06/Nov/1994 5% UTC"),
    ] {
        let (format, mut text) = (format.parse::<TimeFormat>().unwrap(), String::new());
        format.write(Duration::new(784_111_777, 12_345_678), &mut text);
        assert_eq!(text, expected);
    }
}

#[test]
fn the_fields_of_a_condition_must_all_hold_and_one_condition_is_enough() {
    let http = |status, flags| Outcome {
        status: Some(status),
        flags,
        ..Outcome::default()
    };
    let tcp = |flags, seconds| Outcome {
        flags,
        duration: Duration::from_secs(seconds),
        ..Outcome::default()
    };
    let grpc = |code| Outcome {
        grpc_status: Some(code),
        ..http(200, &[])
    };
    for (when, outcome, expected) in [
        ("errors", http(399, &["DI"]), false),
        ("errors", http(400, &[]), true),
        ("errors", http(0, &[]), true),
        ("errors", http(200, &["UC"]), true),
        ("errors", grpc(0), false),
        ("errors", grpc(5), true),
        ("errors", tcp(&[], 0), false),
        ("errors", tcp(&["UF"], 0), true),
        ("{ errors: false }", http(200, &[]), true),
        ("{ statuses: [404, 5xx] }", http(503, &[]), true),
        ("{ statuses: [404, 5xx] }", http(403, &[]), false),
        ("{ statuses: [5xx] }", tcp(&["UF"], 0), false),
        ("{ flags: [UH, URX] }", http(503, &["UF", "URX"]), true),
        ("{ flags: [UH], min_duration: 1s }", tcp(&["UH"], 0), false),
        ("{ flags: [UH], min_duration: 1s }", tcp(&["UH"], 1), true),
        ("[errors, { min_duration: 1s }]", tcp(&[], 1), true),
        ("{ sample_percent: 25 }", tcp(&[], 0), false),
        ("{ sample_percent: 25.01 }", tcp(&[], 0), true),
    ] {
        let log = &compile(&format!("{{ when: {when} }}"))[0];
        let selects = log.selects(&outcome, || 250_000);
        assert_eq!(selects, expected, "{when}: {outcome:?}");
    }
}

#[test]
fn the_guide_lists_every_operator_and_field() {
    let page = include_str!("../../../../../../docs/operate/access-logs.md");
    for name in Operator::names() {
        let is_listed = |end| page.contains(&format!("`%{name}{end}"));
        assert!(is_listed('%') || is_listed('('), "{name}");
    }
    for field in StandardField::ALL {
        assert!(page.contains(&format!("`{}`", field.name())), "{field:?}");
    }
}

#[test]
fn a_format_may_name_tries_although_the_standard_line_omits_it() {
    let field: StandardField = "tries".parse().unwrap();
    assert!(StandardField::in_standard_line().all(|standard| standard != field));
}

proptest! {
    #[test]
    fn any_format_is_rejected_or_survives_a_round_trip(
        text in r"(%|%%|\(|\)|:|\?|\\n|é|7|f|E|REQ|DURATION|%START_TIME\(%|\)%){0,12}",
    ) {
        if let Ok(format) = text.parse::<LogFormat>() {
            prop_assert_eq!(format.to_string().parse(), Ok(format));
        }
    }
}
