//! Loading files and directories, and locating diagnostics in them.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use cli_base::error::ErrorKind;

use super::*;
use crate::manifest;

const CLUSTER: &str = "kind: Cluster\nname: api\nendpoints: [\"10.0.0.1:80\"]\n";

fn load(paths: &[&Path], namespace: Option<&str>) -> Result<Vec<Resource>, CommandError> {
    let inputs = paths.iter().map(|path| (*path).to_owned()).collect();
    Ok(Inputs { inputs }.load(namespace)?.resources)
}

fn keys(resources: &[Resource]) -> Vec<String> {
    resources.iter().map(Resource::key).collect()
}

#[test]
fn reads_a_directory_in_order_and_skips_hidden_files() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
    fs::create_dir_all(dir.path().join("b/deeper")).unwrap();
    write("c.yml", &CLUSTER.replace("api", "last"));
    let json = r#"{"kind": "Cluster", "name": "middle", "endpoints": ["10.0.0.1:80"]}"#;
    write("b/deeper/x.json", json);
    write("a.yaml", CLUSTER);
    write(".hidden.yaml", "this: is not read");
    write("README.md", "neither is this");
    symlink(dir.path(), dir.path().join("b/loop")).unwrap();
    let keys = keys(&load(&[dir.path()], None).unwrap());
    let expected =
        ["api", "middle", "last"].map(|name| format!("/skein/config/default/Cluster/{name}"));
    assert_eq!(keys, expected);
}

#[test]
fn the_namespace_flag_replaces_only_the_default_namespace() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.yaml");
    fs::write(&path, format!("{CLUSTER}---\nnamespace: other\n{CLUSTER}")).unwrap();
    let keys = keys(&load(&[&path], Some("team")).unwrap());
    assert_eq!(
        keys,
        [
            "/skein/config/team/Cluster/api",
            "/skein/config/other/Cluster/api"
        ]
    );
    assert_eq!(
        load(&[&path], Some("a/b")).unwrap_err().kind,
        ErrorKind::Usage
    );
}

#[test]
fn invalid_documents_are_refused_with_their_positions() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two) = (dir.path().join("one.yaml"), dir.path().join("two.yaml"));
    fs::write(
        &one,
        "kind: Cluster\nname: api\nendpoints: []\ncolour: red\n",
    )
    .unwrap();
    fs::write(&two, "kind: [\n").unwrap();
    let error = load(&[&one, &two], None).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Refused);
    let colour = error
        .diagnostics
        .iter()
        .find(|diagnostic| diagnostic.text.contains("colour"))
        .unwrap();
    assert_eq!((colour.line, colour.column), (Some(4), Some(1)));
    assert_eq!(colour.file.as_deref(), one.to_str());
    assert!(
        error
            .diagnostics
            .iter()
            .any(|diagnostic| diagnostic.file.as_deref() == two.to_str())
    );
}

#[test]
fn one_resource_in_two_files_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two) = (dir.path().join("one.yaml"), dir.path().join("two.yaml"));
    fs::write(&one, CLUSTER).unwrap();
    fs::write(&two, CLUSTER).unwrap();
    let error = load(&[&one, &two], None).unwrap_err();
    assert_eq!(
        (error.kind, error.diagnostics.len()),
        (ErrorKind::Refused, 1)
    );
    assert!(
        error.diagnostics[0].text.contains("one.yaml"),
        "{}",
        error.diagnostics[0].text
    );
}

#[test]
fn unreadable_inputs_are_named_in_the_error() {
    let dir = tempfile::tempdir().unwrap();
    let missing = load(&[&dir.path().join("nothing.yaml")], None).unwrap_err();
    assert_eq!(missing.kind, ErrorKind::Failed);
    assert!(missing.message.contains("nothing.yaml"));
    let empty = load(&[dir.path()], None).unwrap_err();
    assert!(empty.message.contains("no .yaml"), "{}", empty.message);
    let binary = dir.path().join("b.yaml");
    fs::write(&binary, b"kind: \xff").unwrap();
    assert_eq!(load(&[&binary], None).unwrap_err().kind, ErrorKind::Refused);
    let twice = load(&[Path::new("-"), Path::new("-")], None).unwrap_err();
    assert_eq!(twice.kind, ErrorKind::Usage);
}

#[test]
fn a_huge_input_is_refused_not_loaded() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("huge.yaml");
    fs::write(&path, "é".repeat(10 << 20)).unwrap();
    let error = load(&[&path], None).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Refused);
    let cause = "huge.yaml: the input is larger than the limit of 8 MiB; split it";
    assert!(
        error.diagnostics[0].text.ends_with(cause),
        "{}",
        error.diagnostics[0].text
    );
}

#[test]
fn adds_the_field_position_to_a_plain_text_diagnostic() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("x.yaml");
    fs::write(
        &path,
        format!("{CLUSTER}---\n{}", CLUSTER.replace("api", "api-b")),
    )
    .unwrap();
    let inputs = vec![path.clone()];
    let loaded = Inputs { inputs }.load(None).unwrap();
    let located = |text: &str| {
        let error = loaded.locate(CommandError::refused(vec![DiagnosticLine::from_text(text)]));
        error.diagnostics.into_iter().next().unwrap()
    };
    let path = path.display();
    for (text, line, column) in [
        ("Cluster/api-b: endpoints[0]: it is odd; do: so", 7, 13),
        ("Cluster/api-b: endpoints[0].weight: it is odd", 7, 13),
        ("Cluster/api-b: name: it is odd", 6, 7),
        ("Cluster/api-b: it is odd: all of it", 5, 1),
        ("Cluster/api: it is odd", 1, 1),
    ] {
        let diagnostic = located(text);
        assert_eq!(diagnostic.text, format!("{text} ({path}:{line}:{column})"));
        assert_eq!(
            (diagnostic.line, diagnostic.column),
            (Some(line), Some(column))
        );
    }
    let other = "Listener/edge: x: y; z";
    assert_eq!(located(other), DiagnosticLine::from_text(other));
}

#[test]
fn warns_about_an_expired_certificate() {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut parameters = rcgen::CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
    parameters.not_before = rcgen::date_time_ymd(1971, 1, 1);
    parameters.not_after = rcgen::date_time_ymd(1973, 1, 1);
    let certificate = parameters.self_signed(&key).unwrap();
    let secret = serde_json::json!({
        "certificate_chain": certificate.pem(), "private_key": key.serialize_pem(),
    });
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("x.yaml");
    fs::write(
        &path,
        format!("kind: Secret\nname: shop\n{}", manifest::yaml(&secret)),
    )
    .unwrap();
    let loaded = Inputs { inputs: vec![path] }.load(None).unwrap();
    let mut warnings = Vec::new();
    loaded.complete_warnings(&mut warnings);
    let [warning] = &*warnings else {
        panic!("expected one warning");
    };
    let expected =
        "Secret/shop: certificate_chain: the certificate expired on 1973-01-01 00:00 UTC";
    assert!(warning.text.starts_with(expected), "{}", warning.text);
    // The position of the value, not of the field name.
    assert_eq!((warning.line, warning.column), (Some(4), Some(3)));
}

/// A directory with `PATH -> TARGET` links, `PATH/` directories and `PATH: NAME` Clusters. Any other
/// entry is an empty file.
fn tree(entries: &[&str]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for entry in entries {
        let path = dir.path().join(entry.split([' ', ':']).next().unwrap());
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let created = match (entry.split_once(" -> "), entry.split_once(": ")) {
            (Some((_, target)), _) => symlink(target, path),
            (_, Some((_, name))) => fs::write(path, CLUSTER.replace("api", name)),
            _ if entry.ends_with('/') => fs::create_dir(path),
            _ => fs::write(path, ""),
        };
        created.unwrap();
    }
    dir
}

/// Loads the directory `p` of such a tree.
fn load_tree(entries: &[&str]) -> Result<Documents, CommandError> {
    Inputs::new(vec![tree(entries).path().join("p")]).load(None)
}

#[test]
fn follows_links_and_reads_each_file_once() {
    let shared = [
        "common/a.yaml: a",
        "common/back -> ../p",
        "p/again.yaml -> ../common/a.yaml",
        "p/common -> ../common",
        "p/twice.yaml -> ../common",
        "p/z.YAML: b",
    ];
    let config_map = [
        "p/..2026_01_01/a.yaml: a",
        "p/..2026_01_01/sub/b.yaml: b",
        "p/..data -> ..2026_01_01",
        "p/a.yaml -> ..data/a.yaml",
        "p/sub -> ..data/sub",
        "p/.#editor-lock -> nowhere",
    ];
    for entries in [shared, config_map] {
        let loaded = load_tree(&entries).unwrap();
        let names = loaded.resources.iter().map(|it| it.metadata.name.as_str());
        assert_eq!(Vec::from_iter(names), ["a", "b"]);
        assert_eq!(loaded.omissions, []);
    }
}

#[test]
fn a_broken_link_or_one_to_a_parent_is_an_error() {
    for (link, expected) in [
        ("p/x -> ../gone", "p/x, a link to ../gone: "),
        ("p/x -> x", "p/x, a link to x: "),
        ("p/x -> ..", "p/x links to a parent"),
    ] {
        let error = load_tree(&["p/a.yaml: a", link]).unwrap_err();
        assert!(error.message.contains(expected), "{error}");
    }
}

#[test]
fn warns_of_config_that_is_not_loaded() {
    for (entry, warnings) in [
        ("p/b.yaml.txt: b", 1),
        ("p/.b.yaml: b", 1),
        ("p/.generated/x/b.yaml: b", 1),
        ("p/submodule/", 1),
        ("p/truncated.yaml", 1),
        ("p/a.yaml.bak: a", 0),
        ("p/.git/b: b", 0),
        ("p/later/.gitkeep", 0),
    ] {
        let loaded = load_tree(&["p/a.yaml: a", entry]).unwrap();
        assert_eq!(loaded.omissions.len(), warnings, "{entry}");
    }
}

#[test]
fn from_file_reads_only_visible_files_below_the_manifest() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("config");
    fs::create_dir(&root).unwrap();
    for name in ["app.yaml", ".hidden", "../outside"] {
        fs::write(root.join(name), "workers: 4\n").unwrap();
    }
    symlink("../outside", root.join("out")).unwrap();
    symlink(".hidden", root.join("in")).unwrap();
    let manifest = |variable: &str, file: &str| {
        format!(
            "kind: Settings\nname: a\nenv: {{A: {variable}}}\nfiles: {{a.yaml: {file}}}\n\
             overrides: [{{nodes: [n], files: {{b: {{template: {file}}}}}}}]"
        )
    };
    let load_text = |text: &str| {
        fs::write(root.join("settings.yaml"), text).unwrap();
        load(&[&root], None)
    };
    let parse = |text: &str| proxy_config::parse_documents("in", text);
    let file = "{from_file: ./app.yaml}";
    let (named, pasted) = (
        manifest(file, file),
        manifest("'workers: 4'", r#""workers: 4\n""#),
    );
    assert_eq!(load_text(&named).unwrap(), parse(&pasted).unwrap());
    // These are the parsers of a server.
    assert!(parse(&named).is_err());
    assert!(proxy_config::parse_put("/skein/config/default/Settings/a", named.as_bytes()).is_err());

    let absolute = dir.path().join("outside").display().to_string();
    for path in [
        "../outside",
        absolute.as_str(),
        "out",
        "in",
        ".hidden",
        ".",
        "missing",
    ] {
        let error = load_text(&manifest(file, &format!("{{from_file: '{path}'}}"))).unwrap_err();
        assert!(error.diagnostics[0].text.contains("cannot read"), "{path}");
        assert_eq!(error.diagnostics[0].line, Some(4));
    }
    assert!(from_file::read(STDIN, "Cargo.toml").is_err());
}
