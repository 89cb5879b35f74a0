//! References from the documentation: to tests, files and headings.

use std::collections::BTreeSet;
use std::fs::read_to_string;
use std::path::Path;

use super::{SourceFile, assert_none, files_below, root};

#[test]
fn every_test_named_in_the_guarantees_exists() {
    let page = read_to_string(root().join("docs/store/guarantees.md")).unwrap();
    // Test names are sentences, which tells them from other code spans.
    let names: Vec<&str> = page
        .split('`')
        .filter(|text| text.matches('_').count() > 3)
        .collect();
    assert!(names.len() > 15, "found only {} names", names.len());
    let code: String = SourceFile::all()
        .into_iter()
        .map(|file| file.text)
        .collect();
    let functions = code.split("fn ").filter_map(|rest| rest.split('(').next());
    let functions: BTreeSet<&str> = functions.collect();
    let missing: Vec<_> = names
        .iter()
        .filter(|name| !functions.contains(*name))
        .collect();
    assert!(missing.is_empty(), "no such tests: {missing:?}");
}

/// The page is generated from a running mesh, which exports nothing for a filter that its config lacks.
#[test]
fn the_metrics_reference_lists_exactly_the_metrics_of_filters() {
    let page = read_to_string(root().join("docs/reference/metrics.md")).unwrap();
    let (_, section) = page.split_once("## Filters").unwrap();
    let rows = section.lines().take_while(|line| !line.starts_with("## "));
    let listed: BTreeSet<&str> = rows
        .filter_map(|row| row.strip_prefix("| `skein_")?.split('`').next())
        .map(|name| name.trim_end_matches("_total"))
        .collect();
    let files = SourceFile::all();
    let sources = files.iter().filter(|file| !file.is_test());
    let defined: BTreeSet<&str> = sources
        .flat_map(|file| file.without_tests().split(": Metric = Metric {").skip(1))
        .filter_map(|definition| definition.split('"').nth(1))
        .collect();
    assert!(defined.contains("filter_requests"), "{defined:?}");
    assert_eq!(listed, defined, "see FILTERS in metrics_reference.rs");
}

/// The text of a page outside its code blocks.
fn prose(page: &Path) -> String {
    let text = read_to_string(page).unwrap();
    text.split("```").step_by(2).collect()
}

/// The anchor that Markdown renderers give a heading.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = |c: &char| c.is_alphanumeric() || matches!(c, '-' | '_');
    text.replace(' ', "-").chars().filter(kept).collect()
}

fn link_resolves(page: &Path, link: &str) -> bool {
    let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
    let target = match file {
        "" => page.to_owned(),
        file => page.with_file_name(file),
    };
    let is_heading = |line: &str| line.starts_with('#') && anchor(line) == fragment;
    target.exists() && (fragment.is_empty() || prose(&target).lines().any(is_heading))
}

#[test]
fn every_relative_link_resolves() {
    let (mut checked, mut violations) = (0, Vec::new());
    for page in files_below(&root(), "md") {
        let without_code: String = prose(&page).split('`').step_by(2).collect();
        for rest in without_code.split("](").skip(1) {
            let link = rest.split(')').next().unwrap();
            checked += 1;
            if !link.contains("://") && !link_resolves(&page, link) {
                violations.push(format!("{}: broken link {link}", page.display()));
            }
        }
    }
    assert!(checked > 100, "found only {checked} links");
    assert_none(&violations);
}

#[test]
fn following_a_services_keys_takes_few_lines() {
    let page = read_to_string(root().join("docs/store/from-code.md")).unwrap();
    for (language, lines_max) in [("python\n", 15), ("js\n", 15), ("go\n", 25)] {
        let mut blocks = page.split("```").filter_map(|it| it.strip_prefix(language));
        let program = blocks.find(|it| it.contains("SKEIN_KEYS_URL")).unwrap();
        let is_import = |it: &&str| it.starts_with("import ") || it.starts_with("from ");
        let paragraphs = program.split("\n\n").filter(|it| !is_import(it));
        let lines = paragraphs.flat_map(str::lines).count();
        assert!(lines <= lines_max, "{language}has {lines} lines");
    }
}

/// Without `--merge`, applying Defaults is refused if the stored ones have other fields.
#[test]
fn every_example_of_defaults_says_how_to_merge_it() {
    let (mut checked, mut violations) = (0, Vec::new());
    for page in files_below(&root().join("docs"), "md") {
        let text = read_to_string(&page).unwrap();
        let code = text.split("```").skip(1).step_by(2).flat_map(str::lines);
        for line in code.filter(|it| it.contains("kind: Defaults")) {
            checked += 1;
            if !line.contains("skein apply --merge") {
                violations.push(format!("{}: no note on merging: {line}", page.display()));
            }
        }
    }
    assert!(checked > 10, "found only {checked} examples");
    assert_none(&violations);
}
