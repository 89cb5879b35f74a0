//! Every example is valid, and the shipped JSON Schema is up to date.

use std::fs;
use std::path::PathBuf;

use proxy_config::{json_schema, parse_canonical, parse_documents, parse_value, validate_config};

use crate::{compiled, routed, texts};

fn examples_directory() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../../config-examples")
}

/// The relative path and the text of every example, sorted by path.
pub(crate) fn examples() -> Vec<(String, String)> {
    let mut all = Vec::new();
    for directory in ["", "filters/", "https/", "telemetry/"] {
        for entry in fs::read_dir(examples_directory().join(directory)).unwrap() {
            let path = entry.unwrap().path();
            if path.extension().is_some_and(|it| it == "yaml") {
                let name = format!("{directory}{}", path.file_name().unwrap().display());
                all.push((name, fs::read_to_string(&path).unwrap()));
            }
        }
    }
    all.sort();
    all
}

#[test]
fn every_example_is_accepted_without_a_warning() {
    let mut found = 0;
    for (name, text) in examples() {
        let resources = parse_documents(&name, &text)
            .unwrap_or_else(|errors| panic!("{name}: {:#?}", texts(&errors)));
        // The exported YAML parses to the same resource.
        for resource in &resources {
            let again = parse_documents(&name, &resource.to_yaml()).unwrap();
            assert_eq!(&again[0], resource, "{name}");
        }
        let checked = validate_config(&resources.into_iter().collect())
            .unwrap_or_else(|errors| panic!("{name}: {:#?}", texts(&errors)));
        assert!(
            checked.warnings().is_empty(),
            "{name}: {:#?}",
            texts(&checked.warnings())
        );
        found += 1;
    }
    assert!(found >= 5, "{found} examples");
}

#[test]
fn the_quickstart_is_what_the_demo_relies_on() {
    let text = fs::read_to_string(examples_directory().join("quickstart.yaml")).unwrap();
    for address in ["127.0.0.1:18081", "127.0.0.1:18082"] {
        assert_eq!(
            text.matches(address).count(),
            1,
            "{address} occurs once, to be replaced"
        );
    }
    let set = parse_documents("quickstart.yaml", &text)
        .unwrap()
        .into_iter()
        .collect();
    let compiled = compiled(&set);
    let binds: Vec<_> = compiled
        .config
        .listeners
        .values()
        .map(|l| l.bind.port())
        .collect();
    assert_eq!(binds, [9000, 8080]);
    assert_eq!(
        routed(&compiled, "anything", "/green").as_deref(),
        Some("green")
    );
    for cluster in compiled.config.clusters.values() {
        assert_eq!(cluster.probe.as_ref().unwrap().every.as_millis(), 500);
    }
}

#[test]
fn the_shipped_schema_is_current() {
    let path = examples_directory().join("skein.schema.json");
    let current = serde_json::to_string_pretty(&json_schema()).unwrap() + "\n";
    if std::env::var_os("SKEIN_WRITE_SCHEMA").is_some() {
        fs::write(&path, &current).unwrap();
    }
    let shipped = fs::read_to_string(&path).unwrap_or_default();
    assert!(
        shipped == current,
        "run this test once with SKEIN_WRITE_SCHEMA=1 and commit the file"
    );
}

#[test]
fn the_examples_of_the_migration_guide_are_valid() {
    let page =
        fs::read_to_string(examples_directory().join("../docs/migrate/coming-from.md")).unwrap();
    let blocks: Vec<&str> = page
        .split("\n**Skein**\n\n```yaml\n")
        .skip(1)
        .map(|rest| rest.split("\n```").next().unwrap())
        .collect();
    assert_eq!(blocks.len(), page.matches("\n## ").count());
    // The other blocks rely on the listener and clusters of the first.
    let base: proxy_config::ConfigSet = parse_documents("1", blocks[0])
        .unwrap()
        .into_iter()
        .collect();
    for (index, block) in blocks.iter().enumerate() {
        let mut set = base.clone();
        let documents = parse_documents("block", block)
            .unwrap_or_else(|errors| panic!("{}: {:#?}", index + 1, texts(&errors)));
        documents
            .into_iter()
            .for_each(|resource| set.insert(resource));
        let checked = validate_config(&set)
            .unwrap_or_else(|errors| panic!("{}: {:#?}", index + 1, texts(&errors)));
        let warnings = texts(&checked.warnings());
        assert!(warnings.is_empty(), "{}: {warnings:#?}", index + 1);
    }
}

#[test]
fn the_examples_of_the_traffic_guides_are_valid() {
    for guide in ["routing", "resilience"] {
        let path = examples_directory().join(format!("../docs/traffic/{guide}.md"));
        let page = fs::read_to_string(path).unwrap();
        let blocks: Vec<&str> = page.split("```yaml\n").skip(1).collect();
        assert!(!blocks.is_empty(), "{guide} has no examples");
        // Each example builds on the earlier ones, and `routes` replaces those of the guide's host.
        let mut set = proxy_config::ConfigSet::default();
        for rest in blocks {
            let mut block = rest.split("\n```").next().unwrap().to_owned();
            if block.starts_with("routes:") {
                let host = "kind: VirtualHost\nname: shop\ndomains: [shop.example.com]\n";
                block.insert_str(0, host);
            }
            let documents = parse_documents(guide, &block)
                .unwrap_or_else(|errors| panic!("{block}: {:#?}", texts(&errors)));
            for resource in documents {
                set.insert(resource);
            }
            if let Err(errors) = validate_config(&set) {
                panic!("{block}: {:#?}", texts(&errors));
            }
        }
    }
}

#[test]
fn only_the_canonical_form_takes_the_short_way_and_it_gives_the_stored_resource() {
    for (name, text) in examples() {
        for resource in parse_documents(&name, &text).unwrap() {
            let json = resource.canonical_json();
            let stored = parse_value(&resource.key(), &json).unwrap();
            assert_eq!(parse_canonical(&json), Some(stored), "{name}");
            assert_eq!(parse_canonical(&[&json[..], b"\n"].concat()), None);
        }
    }
    let invalid = br#"{"schema":1,"kind":"Listener","name":"a","bind":":80","protocol":"tcp"}"#;
    assert_eq!(parse_canonical(invalid), None);
}
