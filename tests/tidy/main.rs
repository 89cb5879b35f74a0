//! Structural rules that the compiler does not check: dependency directions between crates and
//! between modules, blocking calls, matches on messages, file headers and sizes, old versions, and
//! references in the documentation.

// Test helpers also fail by panicking.
#![allow(clippy::unwrap_used)]

mod blocking;
mod builds;
mod crates;
mod docs;
mod files;
mod modules;
mod sentences;
mod versions;

use std::cell::OnceCell;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The root of the repository.
fn root() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    root.canonicalize().expect("the root exists")
}

fn cargo(arguments: &str) -> String {
    let output = Command::new(env!("CARGO"))
        .args(arguments.split(' '))
        .current_dir(root())
        .output()
        .expect("cargo runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    String::from_utf8(output.stdout).unwrap()
}

/// Every file with this extension below `dir`, except build output and generated code.
fn files_below(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let skipped = ["target", ".git", "src/generated"];
        if path.is_dir() && !skipped.iter().any(|suffix| path.ends_with(suffix)) {
            files.extend(files_below(&path, extension));
        } else if path.extension().is_some_and(|found| found == extension) {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// A Rust file of the repository.
struct SourceFile {
    /// Relative to the root.
    path: String,
    text: String,
    syntax: OnceCell<syn::File>,
}

impl SourceFile {
    fn new(path: String, text: String) -> Self {
        Self {
            path,
            text,
            syntax: OnceCell::new(),
        }
    }

    fn all() -> Vec<Self> {
        let dirs = ["bench", "crates", "fuzz", "jepsen", "tests", "tools"];
        let paths = dirs
            .iter()
            .flat_map(|dir| files_below(&root().join(dir), "rs"));
        let files: Vec<_> = paths
            .map(|path| {
                let relative = path.strip_prefix(root()).unwrap().display().to_string();
                Self::new(relative, std::fs::read_to_string(&path).unwrap())
            })
            .collect();
        assert!(files.len() > 500, "found only {} files", files.len());
        files
    }

    fn is_test(&self) -> bool {
        self.path.contains("tests/") || self.path.ends_with("tests.rs")
    }

    /// The text before the inline test module.
    fn without_tests(&self) -> &str {
        let split = self.text.split_once("\n#[cfg(test)]\nmod tests {");
        split.map_or(&self.text, |(code, _)| code)
    }

    /// The syntax tree of [`Self::without_tests`].
    fn syntax(&self) -> &syn::File {
        let parse = || syn::parse_file(self.without_tests()).unwrap();
        self.syntax.get_or_init(parse)
    }
}

#[track_caller]
fn assert_none(violations: &[String]) {
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

/// These rules share a test, because parsing is most of their cost, and threads cannot share a
/// syntax tree.
#[test]
fn the_code_follows_the_rules_that_need_its_syntax() {
    let sources = SourceFile::all();
    let violations = [
        blocking::violations(&sources),
        files::tuple_parameter_violations(&sources),
        modules::violations(&sources),
        sentences::violations(&sources),
        versions::violations(&sources),
    ];
    assert_none(&violations.concat());
}
