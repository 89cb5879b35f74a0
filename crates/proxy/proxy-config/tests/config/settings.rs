//! The `Settings` kind: validation, versions, overrides, and what agents receive.

mod files;
mod values;

use std::sync::Arc;

use model::ConfigRevision;
use proptest::prelude::*;
use proxy_config::settings::{OnChange, ReloadSignal, SettingValue, is_valid_file_name};
use proxy_config::{
    Compiled, ConfigSet, Kind, Pattern, Selection, SelectorTerms, compile, parse_documents,
    parse_value, validate_config,
};
use serde_json::json;

use crate::{compiled, named, node, set, texts, with, without};

const BASE: &str = "
{kind: Service, name: api}
---
{kind: Secret, name: db, values: {password: hunter2}}
---
{kind: Settings, name: api, env: {A: 1.10, B: no, C: 007, P: {secret: db, key: password}}}
";

fn settings(fields: &str) -> String {
    format!("kind: Settings\nname: api\n{fields}")
}

fn next(set: &ConfigSet, previous: &Compiled) -> Compiled {
    compile(set, &node("n1", &[]), Some(previous), ConfigRevision(2))
}

fn version(compiled: &Compiled) -> String {
    compiled.config.settings[&named("api")].version.to_string()
}

#[test]
fn invalid_fields_are_reported_at_their_positions() {
    for (fields, expected, line) in [
        ("env:\n  A: a\n  1A: b", "env.1A: invalid variable name", 5),
        ("env: {A=B: b}", "invalid variable name", 3),
        ("env: {A: \"a\\0\"}", "NUL", 3),
        ("env:\n  A: [a]", "found a list", 4),
        ("files:\n  a.json: {workers: 4}", "put text in quotes", 4),
        ("files:\n  a: a\n  ../b.txt: b", "invalid file name", 5),
        (
            "files: {k: '-----BEGIN PRIVATE KEY-----'}",
            "is not secret",
            3,
        ),
        (
            "files: {a.d: a}\noverrides:\n- nodes: [n1]\n  files:\n    b: b\n    a.d/b: b",
            "overrides[0].files.a.d/b: `a.d` is both",
            8,
        ),
        (
            "files:\n  a: a\n  b.json: '{'",
            "files.b.json: cannot parse",
            5,
        ),
        (
            "files: {app.json: '{}'}\nschemas: {ap.json: {}}",
            "did you mean `app.json`",
            4,
        ),
        ("files: {a.ini: a}\nschemas: {a.ini: {}}", "never parsed", 4),
        ("unchecked: [a]", "no such file", 3),
        ("on_change: {signal: KILL}", "unknown value `KILL`", 3),
        ("on_change: reload", "{ signal: HUP }", 3),
        ("start_timeout: 0s", "1s to 1h", 3),
        ("nodes: [n1]", "use `overrides`", 1),
    ] {
        let errors = parse_documents("in.yaml", &settings(fields)).unwrap_err();
        assert!(errors[0].to_string().contains(expected), "{errors:?}");
        assert_eq!(
            errors[0].location.as_ref().unwrap().line,
            line,
            "{errors:?}"
        );
    }
}

#[test]
fn references_must_resolve_and_a_service_has_one_settings() {
    let base = set(BASE);
    let large = format!(
        "{{kind: Secret, name: db, values: {{password: {}}}}}",
        "x".repeat(128 << 10)
    );
    let copies = (0..9).map(|it| format!("\n  f{it}: {{secret: db, key: password}}"));
    let copies = settings(&format!("files:{}", String::from_iter(copies)));
    let before = compiled(&base);
    for (changed, expected) in [
        (
            without(&base, Kind::Service, "api"),
            "there is no Service `api`",
        ),
        (without(&base, Kind::Secret, "db"), "env.P"),
        (
            with(&base, "{kind: Settings, name: b, service: api}"),
            "already has Settings/api",
        ),
        (with(&base, &large), "exceeds the limit of 131000 bytes"),
        (with(&with(&base, &large), &copies), "limit of 1024 KiB"),
    ] {
        let after = next(&changed, &before);
        assert!(
            texts(&after.rejected).concat().contains(expected),
            "{:?}",
            after.rejected
        );
        assert_eq!(after.config.settings, before.config.settings);
    }
    let other =
        "[{kind: Service, name: api, namespace: b}, {kind: Settings, name: api, namespace: b}]";
    validate_config(&with(&base, other)).unwrap();
}

#[test]
fn later_overrides_win_and_all_nodes_have_one_version() {
    let fields = "env: {A: all}\non_change: {signal: sighup}\noverrides:
- {nodes: {zone: b}, env: {A: zone}}
- {nodes: [n3], env: {A: node}}";
    let config = with(&set(BASE), &settings(fields));
    for (name, zone, value) in [
        ("n1", "zone=a", "all"),
        ("n2", "zone=b", "zone"),
        ("n3", "zone=b", "node"),
    ] {
        let own = compile(&config, &node(name, &[zone]), None, ConfigRevision(1));
        assert_eq!(version(&own), version(&compiled(&config)));
        let own = &own.config.settings[&named("api")];
        assert_eq!(own.env["A"], SettingValue::Text(value.into()));
        assert_eq!(own.on_change, OnChange::Signal(ReloadSignal::Hup));
    }
}

#[test]
fn only_a_change_of_the_settings_changes_their_version() {
    let (base, api) = (set(BASE), named("api"));
    let first = compiled(&base);
    for (name, written) in [("A", "1.10"), ("B", "no"), ("C", "007")] {
        assert_eq!(
            first.config.settings[&api].env[name],
            SettingValue::Text(written.into())
        );
    }
    let unrelated = next(
        &with(&base, "{kind: Service, name: api, ports: [81]}"),
        &first,
    );
    assert!(Arc::ptr_eq(
        &first.config.settings[&api],
        &unrelated.config.settings[&api]
    ));
    let changed = next(&with(&base, &settings("env: {A: 2}")), &first);
    // Every release must compute this value.
    assert_eq!(version(&changed), "75ad053d");
    assert_eq!(version(&next(&base, &changed)), version(&first));
    let deleted = without(&base, Kind::Settings, "api");
    assert!(next(&deleted, &first).config.settings.is_empty());
    let renamed = with(
        &deleted,
        "{kind: Settings, name: a, service: api, env: {A: 2}}",
    );
    assert_eq!(version(&next(&renamed, &changed)), version(&changed));
}

#[test]
fn settings_and_their_secrets_follow_the_nodes_of_their_service() {
    let (agent, mut config) = (node("a1", &["zone=b"]), set(BASE));
    // These keep the agent in one class, so that one selection sees every change.
    let listeners = "[{kind: Listener, name: a, bind: ':1', protocol: http, nodes: [a1]},
        {kind: Listener, name: b, bind: ':2', protocol: http, nodes: {zone: b}}]";
    let mut terms = SelectorTerms::default();
    terms.advance(&set(listeners));
    let mut incremental = Selection::new(terms.class_of(&agent));
    for (nodes, count) in [("[a2]", 0), ("{zone: b}", 1), ("{zone: c}", 0), ("[a1]", 1)] {
        config = with(
            &config,
            &format!("{{kind: Service, name: api, nodes: {nodes}}}"),
        );
        terms.advance(&config);
        for selection in [
            &mut incremental,
            &mut Selection::new(terms.class_of(&agent)),
        ] {
            selection.advance(&config);
            validate_config(selection.resources()).unwrap();
            for kind in [Kind::Settings, Kind::Secret] {
                assert_eq!(
                    selection.resources().of_kind(kind).count(),
                    count,
                    "{kind} {nodes}"
                );
            }
        }
    }
    terms.advance(&without(&config, Kind::Settings, "api"));
    assert!(!terms.mentions(&agent.node));
}

#[test]
fn the_unicode_tables_of_schemas_are_not_available_to_routes() {
    for refused in r"\pL (?u)\pL (?u)a|\w (?u:[a[\d]]) (?u)\b (?iu)a (?i)(?u:[a])".split(' ') {
        assert!(refused.parse::<Pattern>().is_err(), "{refused}");
    }
    for accepted in r"(?i)\w\b (?u)é. (?u)[^é] (?u:a)\w (a(?u))\w (?u)(?-u)\d (?iu).".split(' ') {
        assert!(accepted.parse::<Pattern>().is_ok(), "{accepted}");
    }
}

proptest! {
    #[test]
    fn a_valid_file_name_stays_inside_its_directory(name in "[a./]{0,7}") {
        let parts = Vec::from_iter(std::path::Path::new(&name).components());
        let is_inside = parts.iter().all(|it| matches!(it, std::path::Component::Normal(_)));
        prop_assert!(!is_valid_file_name(&name) || (is_inside && parts.len() == name.split('/').count()));
    }

    #[test]
    fn a_file_survives_the_store_and_an_export(text in "(\n|\n| |a|---|[\t\r#:'\"\\\\\u{feff}é]|(word ){20}){0,8}") {
        let written = json!({
            "kind": "Settings", "name": "a", "files": {"f": text, "a.json": "1"},
            "schemas": {"a.json": {"minimum": 1.0, "maximum": 1e21, "default": null, "title": "1"}},
        });
        let written = written.to_string().replace('\u{feff}', "\\ufeff");
        let resource = parse_documents("in", &written).unwrap().remove(0);
        prop_assert_eq!(&parse_value(&resource.key(), &resource.canonical_json()).unwrap(), &resource);
        prop_assert_eq!(&proxy_config::parse_put(&resource.key(), resource.to_yaml().as_bytes()).unwrap(), &resource);
    }
}

#[test]
fn an_agent_gets_the_secrets_of_a_service_without_nodes_only_before_the_migration() {
    let (agent, mut config) = (node("a1", &[]), set(BASE));
    let mut selection = Selection::new(SelectorTerms::default().class_of(&agent));
    let plain = settings("env: {A: 1}");
    let with_secret = config.of_kind(Kind::Settings).next().unwrap().to_yaml();
    for (change, is_confined, secrets) in [
        ("{kind: Service, name: api}", true, 0),
        (&plain, false, 0),
        ("{kind: Service, name: api, keys: true}", true, 0),
        ("{kind: Service, name: api}", false, 0),
        (&with_secret, true, 0),
        ("{kind: Service, name: api, nodes: all}", false, 1),
        ("{kind: Service, name: api}", true, 0),
    ] {
        config = with(&config, change);
        selection.advance(&config);
        let selected = selection.resources();
        validate_config(selected).unwrap();
        assert_eq!(selected.of_kind(Kind::Secret).count(), secrets, "{change}");
        let services = compiled(selected).config.services.clone();
        assert_eq!(
            services.get(&named("api")).unwrap().is_confined,
            is_confined
        );
    }

    let mut unmigrated = SelectorTerms::default();
    unmigrated.agents_get_all_secrets = true;
    let migrated = proxy_config::migration::keep_services_on_agents(&config);
    for (terms, config) in [(unmigrated, config), (SelectorTerms::default(), migrated)] {
        let mut selection = Selection::new(terms.class_of(&agent));
        selection.advance(&config);
        assert_eq!(selection.resources().of_kind(Kind::Secret).count(), 1);
    }
}
