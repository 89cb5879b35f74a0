//! Loads config documents from files, directories and standard input.
//!
//! Syntax errors and duplicates are reported before anything is sent. The source text is kept so
//! that later diagnostics can be given a line and column.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use control_api::v1;
use node::secret_warning;
use proxy_config::authorization::unauthorized_routes;
use proxy_config::resource::Spec;
use proxy_config::{
    DEFAULT_NAMESPACE, Diagnostic, INPUT_BYTES_MAX, Name, Resource, SourceMap, decode_text,
    hashed_targets, mismatches, parse_sources, parse_value, validate_config,
};
use store_api::etcdserverpb::RangeRequest;

use crate::client::session::Session;
use crate::error::{CommandError, DiagnosticLine};

/// The path that means standard input.
const STDIN: &str = "-";

/// Extensions of the files that are loaded from a directory.
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

/// Maximum depth of the directory search.
const DEPTH_MAX: usize = 16;

/// One byte more than the input limit, which is enough to detect an oversized input.
const READ_BYTES_MAX: u64 = INPUT_BYTES_MAX as u64 + 1;

/// Maximum number of files per command.
const FILES_MAX: usize = 10_000;

/// The most stored resources that are read to check the documents that refer to them.
const STORED_TARGETS_MAX: usize = 100;

/// The `-f` option.
#[derive(Debug, clap::Args)]
pub(crate) struct Inputs {
    /// YAML or JSON file, directory (searched recursively for .yaml, .yml and .json files, skipping
    /// hidden ones), or `-` for standard input; repeatable
    #[arg(short = 'f', long = "file", value_name = "FILE|DIR|-", required = true)]
    inputs: Vec<PathBuf>,
}

/// The parsed inputs.
#[derive(Debug)]
pub(crate) struct Documents {
    pub(crate) resources: Vec<Resource>,
    /// The name and text of each input.
    texts: Vec<(String, String)>,
}

impl Documents {
    /// Adds source positions to the diagnostics of `error` that lack one.
    pub(crate) fn locate(&self, mut error: CommandError) -> CommandError {
        self.locate_lines(&mut error.diagnostics);
        error
    }

    /// The stored resources that [`Self::warnings`] needs. The caller may not be allowed to read
    /// them, so an error only ends the search.
    pub(crate) async fn stored_targets(&self, session: &Session) -> Vec<Resource> {
        let mut found = Vec::new();
        for id in hashed_targets(&self.resources)
            .iter()
            .take(STORED_TARGETS_MAX)
        {
            let request = RangeRequest {
                key: id.key().into(),
                ..Default::default()
            };
            let Ok(response) = session.store().range(request).await else {
                break;
            };
            let values = response.kvs.iter();
            found.extend(values.filter_map(|kv| parse_value(&id.key(), &kv.value).ok()));
        }
        found
    }

    /// Returns non-fatal findings, such as certificates that have expired at `now` (Unix seconds).
    pub(crate) fn warnings(&self, stored: &[Resource], now: u64) -> Vec<DiagnosticLine> {
        let warnings = self.resources.iter();
        let warnings = warnings.filter_map(|resource| secret_warning(resource, now));
        let mut lines: Vec<_> = warnings
            .map(|warning| DiagnosticLine::from_text(warning.to_string()))
            .collect();
        lines.extend(self.uncertified_domains());
        let unauthorized = self.resources.iter().flat_map(unauthorized_routes);
        for mut warning in unauthorized.chain(mismatches(&self.resources, stored)) {
            // It points at the resource; `locate_lines` finds the field.
            warning.location = None;
            lines.push(DiagnosticLine::from_text(warning.to_string()));
        }
        self.locate_lines(&mut lines);
        lines
    }

    /// The domains that get no managed certificate, if the documents are a complete config.
    fn uncertified_domains(&self) -> Vec<DiagnosticLine> {
        let has_issuer = |resource: &Resource| match &resource.spec {
            Spec::Listener(spec) => spec.tls.iter().any(|tls| tls.fields().issuer.is_some()),
            _ => false,
        };
        // Validating a large config takes time, so it is skipped where it can find nothing.
        if !self.resources.iter().any(has_issuer) {
            return Vec::new();
        }
        let validated = validate_config(&self.resources.iter().cloned().collect());
        let warnings = validated.map(|it| it.warnings()).unwrap_or_default();
        let of_domains = warnings
            .into_iter()
            .filter(|it| it.path.starts_with("domains["));
        let lines = of_domains.map(|mut warning| {
            // It points at the resource; `locate_lines` finds the field.
            warning.location = None;
            DiagnosticLine::from_text(warning.to_string())
        });
        lines.collect()
    }

    fn locate_lines(&self, diagnostics: &mut [DiagnosticLine]) {
        let mut read: HashMap<&str, SourceMap> = HashMap::new();
        for diagnostic in diagnostics.iter_mut().filter(|error| error.line.is_none()) {
            let strip_resource = |resource: &Resource| {
                let rest = diagnostic.text.strip_prefix(&resource.id().to_string())?;
                rest.strip_prefix(": ").map(str::to_owned)
            };
            let mut resources = self.resources.iter();
            let found = resources.find_map(|resource| Some((resource, strip_resource(resource)?)));
            let Some((resource, rest)) = found else {
                continue;
            };
            diagnostic.resource = Some(resource.id().to_string());
            let Some(document) = &resource.location else {
                continue;
            };
            // If the diagnostic has no field path, this is prose that matches no field.
            let path = rest.split_once(": ").map_or("", |(path, _)| path);
            let mut texts = self.texts.iter();
            let field =
                texts
                    .find(|(name, _)| **name == *document.file)
                    .and_then(|(name, text)| {
                        let written = read
                            .entry(name)
                            .or_insert_with(|| SourceMap::new(name, text));
                        written.locate(document, path)
                    });
            let position = field.as_ref().unwrap_or(document);
            diagnostic.text = format!("{} ({position})", diagnostic.text);
            diagnostic.file = Some(position.file.to_string());
            (diagnostic.line, diagnostic.column) = (Some(position.line), Some(position.column));
        }
    }
}

impl Inputs {
    /// Inputs that do not come from this option.
    pub(crate) fn new(inputs: Vec<PathBuf>) -> Self {
        Self { inputs }
    }

    /// Whether one of the inputs is standard input.
    pub(super) fn reads_stdin(&self) -> bool {
        self.inputs.iter().any(|path| is_stdin(path))
    }

    /// Reads the name and text of each input.
    pub(crate) fn read_texts(&self) -> Result<Vec<(String, String)>, CommandError> {
        if self.inputs.iter().filter(|path| is_stdin(path)).count() > 1 {
            return Err(CommandError::usage(
                "-f - may be given once: standard input can be read only once",
            ));
        }
        let mut files = Vec::new();
        for path in &self.inputs {
            find_files(path, &mut files)?;
        }
        let mut texts = Vec::with_capacity(files.len());
        for path in files {
            texts.push((path.display().to_string(), read(&path)?));
        }
        Ok(texts)
    }

    /// Reads all documents and rejects duplicates. If `namespace` is given, it replaces the
    /// namespace `default`, whether explicit or implied.
    pub(crate) fn load(&self, namespace: Option<&str>) -> Result<Documents, CommandError> {
        self.load_unless_empty(namespace, |_| false)
    }

    /// Like [`load`](Self::load), but accepts the output of an import that found nothing to convert.
    pub(super) fn load_for_validation(
        &self,
        namespace: Option<&str>,
    ) -> Result<Documents, CommandError> {
        self.load_unless_empty(namespace, |text| text.trim() == import::NO_RESOURCES)
    }

    fn load_unless_empty(
        &self,
        namespace: Option<&str>,
        may_be_empty: fn(&str) -> bool,
    ) -> Result<Documents, CommandError> {
        let namespace = namespace.map(parse_namespace).transpose()?;
        let texts = self.read_texts()?;
        let sources = texts.iter().map(|(source, text)| (&**source, &**text));
        let mut resources =
            parse_sources(sources).map_err(|diagnostics| CommandError::invalid(&diagnostics))?;
        if let Some(namespace) = namespace {
            for metadata in resources.iter_mut().map(|resource| &mut resource.metadata) {
                if metadata.namespace.as_str() == DEFAULT_NAMESPACE {
                    metadata.namespace = namespace.clone();
                }
            }
        }
        let piped = texts
            .iter()
            .filter(|(source, _)| is_stdin(Path::new(source)));
        let stdin_is_empty = piped.clone().any(|(_, text)| text.trim().is_empty());
        let is_expected = texts.iter().all(|(_, text)| may_be_empty(text));
        if (resources.is_empty() && !is_expected) || stdin_is_empty {
            let all = texts
                .iter()
                .filter(|(source, _)| !stdin_is_empty || is_stdin(Path::new(source)));
            let all = all.map(|(source, _)| &**source);
            return Err(CommandError::failed(format!(
                "no documents found in {}; check the command that generates them",
                all.collect::<Vec<_>>().join(", ")
            )));
        }
        Ok(Documents { resources, texts })
    }
}

/// The resource as part of a request.
pub(super) fn document(resource: &Resource) -> v1::Document {
    let source = resource.location.as_ref().map(ToString::to_string);
    v1::Document {
        source: source.unwrap_or_default(),
        json: resource.canonical_json().into(),
    }
}

fn parse_namespace(text: &str) -> Result<Name, CommandError> {
    text.parse()
        .map_err(|error| CommandError::usage(format!("--namespace: {error}")))
}

fn is_stdin(path: &Path) -> bool {
    path.as_os_str() == STDIN
}

/// Adds `path` or, if it is a directory, the files in it in name order.
fn find_files(path: &Path, files: &mut Vec<PathBuf>) -> Result<(), CommandError> {
    if is_stdin(path) || !path.is_dir() {
        files.push(path.to_owned());
        return Ok(());
    }
    let before = files.len();
    search(path, DEPTH_MAX, files)?;
    if files.len() == before {
        let directory = path.display();
        return Err(CommandError::failed(format!(
            "{directory} contains no .yaml, .yml or .json file"
        )));
    }
    Ok(())
}

fn search(directory: &Path, depth: usize, files: &mut Vec<PathBuf>) -> Result<(), CommandError> {
    let unreadable = |error: io::Error| {
        CommandError::failed(format!("failed to read {}: {error}", directory.display()))
    };
    let entries: Result<Vec<_>, _> = fs::read_dir(directory).map_err(unreadable)?.collect();
    let mut entries = entries.map_err(unreadable)?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let path = entry.path();
        if entry.file_name().as_encoded_bytes().starts_with(b".") {
            continue;
        }
        // `file_type` does not follow symlinks, which could form a loop.
        if entry.file_type().map_err(unreadable)?.is_dir() {
            if depth == 0 {
                let text = format!(
                    "{} is nested deeper than {DEPTH_MAX} directories",
                    path.display()
                );
                return Err(CommandError::failed(text));
            }
            search(&path, depth - 1, files)?;
        } else if path
            .extension()
            .is_some_and(|extension| EXTENSIONS.iter().any(|known| extension == *known))
        {
            files.push(path);
        }
        if files.len() > FILES_MAX {
            let text = format!(
                "{} contains more than {FILES_MAX} files; apply it in parts",
                directory.display()
            );
            return Err(CommandError::failed(text));
        }
    }
    Ok(())
}

fn read(path: &Path) -> Result<String, CommandError> {
    let mut bytes = Vec::new();
    let result = if is_stdin(path) {
        io::stdin()
            .lock()
            .take(READ_BYTES_MAX)
            .read_to_end(&mut bytes)
    } else {
        File::open(path).and_then(|file| file.take(READ_BYTES_MAX).read_to_end(&mut bytes))
    };
    let name = path.display();
    result.map_err(|error| CommandError::failed(format!("failed to read {name}: {error}")))?;
    match decode_text(&name.to_string(), &bytes) {
        Ok(text) => Ok(text.into_owned()),
        Err(diagnostics) => Err(invalid_file(&diagnostics, path)),
    }
}

/// Builds an error whose diagnostics name the file even if they have no line.
fn invalid_file(diagnostics: &[Diagnostic], path: &Path) -> CommandError {
    let line = |diagnostic| DiagnosticLine {
        file: Some(path.display().to_string()),
        resource: None,
        ..DiagnosticLine::from(diagnostic)
    };
    CommandError::invalid_lines(diagnostics.iter().map(line).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::config::manifest;
    use crate::error::ErrorKind;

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
        std::os::unix::fs::symlink(dir.path(), dir.path().join("b/loop")).unwrap();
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
        let year = 365 * 86_400;
        assert!(loaded.warnings(&[], 2 * year).is_empty());
        let [warning] = &*loaded.warnings(&[], 4 * year) else {
            panic!("expected one warning");
        };
        let expected =
            "Secret/shop: certificate_chain: the certificate expired on 1973-01-01 00:00 UTC";
        assert!(warning.text.starts_with(expected), "{}", warning.text);
        // The position of the value, not of the field name.
        assert_eq!((warning.line, warning.column), (Some(4), Some(3)));
    }
}
