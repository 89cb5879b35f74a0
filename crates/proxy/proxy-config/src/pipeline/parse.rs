//! Parses text and stored values into resources, and reports every error with its position.
//!
//! Each resource is validated on its own here. Rules between resources are in `link`.

pub(crate) mod from_file;
pub(crate) mod merge;
pub(crate) mod put;
#[cfg(test)]
mod spelling_tests;
#[cfg(test)]
mod tests;

use std::cell::LazyCell;
use std::collections::HashMap;
use std::sync::Arc;

use proxy_syntax::decode::{FieldError, Input, decode};
use proxy_syntax::expansion::{ERROR_BYTES_MAX, ExpansionLimit, LIST_IS_FULL};
use proxy_syntax::tree::{Entry, Node, Position, Style, SyntaxError, Value};
use proxy_syntax::{
    Diagnostic, Location, SourceMap, parse_json, parse_trees, unwrapped, with_root_cause,
};

use crate::kind::resource::{Metadata, RESOURCE_BYTES_MAX, Resource, ResourceId, SCHEMA};
use crate::kind::{Kind, Spec};
use crate::value::name::DEFAULT_NAMESPACE;
use crate::value::secret::redact_error;
use from_file::{ReadFile, Resolver};
use merge::StoredValue;

/// A longer name is invalid, and is not quoted in errors.
const NAME_BYTES_REPORTED_MAX: usize = 64;
/// The fields that every kind has.
const COMMON_FIELDS: &[&str] = &[
    "kind",
    "schema",
    "namespace",
    "name",
    "labels",
    "annotations",
    "owner",
    "nodes",
];

/// Parses every YAML or JSON document of one input. `source` names the input in diagnostics.
///
/// # Errors
/// The diagnostics of all documents, or a single one for a syntax error or an input larger than
/// [`INPUT_BYTES_MAX`](proxy_syntax::tree::INPUT_BYTES_MAX).
pub fn parse_documents(source: &str, text: &str) -> Result<Vec<Resource>, Vec<Diagnostic>> {
    parse_sources([(source, text)])
}

/// Parses several inputs together. No resource may be defined twice.
///
/// # Errors
/// The diagnostics of all inputs.
pub fn parse_sources<'a>(
    sources: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Result<Vec<Resource>, Vec<Diagnostic>> {
    let refusal = "`from_file` is not available here; use `skein apply -f FILE`, or write the text";
    parse_manifests(sources, &|_, _| Err(refusal.to_owned()), &|_| None)
}

/// Like [`parse_sources`], with `read` for the files that Settings name in `from_file`. A document
/// is merged into the value that `stored` returns for its resource.
///
/// # Errors
/// The diagnostics of all inputs.
pub fn parse_manifests<'a>(
    sources: impl IntoIterator<Item = (&'a str, &'a str)>,
    read: ReadFile<'_>,
    stored: StoredValue<'_>,
) -> Result<Vec<Resource>, Vec<Diagnostic>> {
    parse_inputs(sources, Some(read), stored)
}

/// Like [`parse_sources`], for a caller that needs only the names of the resources. The files of
/// Settings are neither read nor checked, and each `from_file` yields an empty text.
///
/// # Errors
/// The diagnostics of all inputs.
pub fn parse_without_files<'a>(
    sources: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Result<Vec<Resource>, Vec<Diagnostic>> {
    parse_inputs(sources, None, &|_| None)
}

fn parse_inputs<'a>(
    sources: impl IntoIterator<Item = (&'a str, &'a str)>,
    files: Option<ReadFile<'_>>,
    stored: StoredValue<'_>,
) -> Result<Vec<Resource>, Vec<Diagnostic>> {
    let read = files.unwrap_or(&|_, _| Ok(String::new()));
    let mut resources = Vec::new();
    let (mut errors, mut limit) = (Errors::default(), ExpansionLimit::default());
    for (source, text) in sources {
        limit.add_input(text.len());
        let parse = |text: &str| read_source(source, text, read, stored, limit);
        match with_root_cause(source, text, parse) {
            Ok((mut found, remaining)) => {
                limit = remaining;
                if files.is_some() {
                    add_file_errors(&mut errors, source, text, &found);
                }
                resources.append(&mut found);
            }
            Err(found) => errors.extend(found),
        }
    }
    let mut seen: HashMap<ResourceId, &Resource> = HashMap::new();
    for resource in &resources {
        if let Some(first) = seen.insert(resource.id(), resource) {
            let at = first
                .location
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default();
            let text = format!("defined twice, first at {at}; remove one");
            let id = resource.id().to_string();
            errors.extend([Diagnostic::new(id, "", &text).at(resource.location.clone())]);
        }
    }
    errors.or(resources)
}

/// The first errors of the inputs, up to [`ERROR_BYTES_MAX`].
#[derive(Default)]
struct Errors {
    list: Vec<Diagnostic>,
    bytes: usize,
}

impl Errors {
    fn is_full(&self) -> bool {
        self.bytes >= ERROR_BYTES_MAX
    }

    fn extend(&mut self, errors: impl IntoIterator<Item = Diagnostic>) {
        let mut errors = errors.into_iter();
        while !self.is_full()
            && let Some(error) = errors.next()
        {
            self.bytes += error.size();
            self.list.push(error);
        }
    }

    fn or<T>(mut self, value: T) -> Result<T, Vec<Diagnostic>> {
        if self.is_full() {
            self.list.push(Diagnostic::new("", "", LIST_IS_FULL));
        }
        if self.list.is_empty() {
            Ok(value)
        } else {
            Err(self.list)
        }
    }
}

/// Adds the errors in the files of Settings, each at the position of its file in the input.
fn add_file_errors(errors: &mut Errors, source: &str, text: &str, resources: &[Resource]) {
    let positions = LazyCell::new(|| SourceMap::new(source, text));
    let found = resources.iter().flat_map(Resource::file_errors);
    errors.extend(found.map(|mut error| {
        let start = error.location.take();
        error.location = start.map(|it| positions.locate(&it, &error.path).unwrap_or(it));
        error
    }));
}

/// Returns the resources, and `limit` with their size counted.
fn read_source(
    source: &str,
    text: &str,
    read: ReadFile<'_>,
    stored: StoredValue<'_>,
    mut limit: ExpansionLimit,
) -> Result<(Vec<Resource>, ExpansionLimit), Vec<Diagnostic>> {
    let reader = Reader::lenient(source);
    let documents = unwrapped(parse_trees(source, text)?);
    let charged = limit.charge(documents.iter().map(Node::size).sum());
    charged.map_err(|text| vec![Diagnostic::new(source, "", &text)])?;
    let (mut resources, mut errors) = (Vec::new(), Errors::default());
    let mut files = Resolver::new(source, read);
    for (index, mut document) in documents.into_iter().enumerate() {
        if errors.is_full() {
            break;
        }
        if let Err(error) = files.document(&mut document) {
            errors.extend([reader.syntax(source, &error)]);
            continue;
        }
        let document = merge::with_stored(document, stored);
        match reader.read(document, &format!("{source}: document {}", index + 1)) {
            Ok(resource) => {
                errors.extend(resource.ignored_fields());
                resources.push(resource);
            }
            Err(found) => errors.extend(found),
        }
    }
    errors.or((resources, limit))
}

/// Parses the value stored under `key`: JSON, in the spellings that every version reads.
///
/// # Errors
/// All diagnostics of the value, including a kind or name that differs from the key's.
pub fn parse_value(key: &str, value: &[u8]) -> Result<Resource, Vec<Diagnostic>> {
    let id = id_of_key(key)?;
    let label = id.to_string();
    let reader = Reader {
        file: None,
        input: Input::Stored,
    };
    let mut resource = match parse_json(value) {
        Ok(tree) => reader.read(tree, &label)?,
        Err(error) => return Err(vec![reader.syntax(&label, &error)]),
    };
    check_id(&resource, &id)?;
    // The resource is long-lived and may have thousands of routes.
    if let Spec::VirtualHost(spec) = &mut resource.spec {
        spec.routes.shrink_to_fit();
    }
    Ok(resource)
}

/// The resource, if `json` is exactly its canonical form. This is much quicker than
/// [`parse_documents`], which explains any other input.
pub fn parse_canonical(json: &[u8]) -> Option<Resource> {
    let reader = Reader {
        file: None,
        input: Input::Resource,
    };
    let resource = reader.read(parse_json(json).ok()?, "").ok()?;
    let is_valid = resource.ignored_fields().is_empty() && resource.file_errors().is_empty();
    (is_valid && resource.canonical_json() == json).then_some(resource)
}

fn id_of_key(key: &str) -> Result<ResourceId, Vec<Diagnostic>> {
    ResourceId::from_key(key).ok_or_else(|| {
        let text = "not a valid resource key; use /skein/config/<namespace>/<kind>/<name>, or \
             `skein apply`";
        vec![Diagnostic::new(key, "", text)]
    })
}

fn check_id(resource: &Resource, id: &ResourceId) -> Result<(), Vec<Diagnostic>> {
    if resource.id() == *id {
        return Ok(());
    }
    let text = format!(
        "the value under this key defines {}; store it under {}",
        resource.id(),
        resource.key()
    );
    Err(vec![Diagnostic::new(id.to_string(), "", &text)])
}

/// Turns trees into resources.
struct Reader {
    /// The input's name; `None` for stored values, which have no positions.
    file: Option<Arc<str>>,
    input: Input,
}

impl Reader {
    /// A reader of what a person wrote in `source`.
    fn lenient(source: &str) -> Self {
        Self {
            file: Some(source.into()),
            input: Input::Resource,
        }
    }

    fn location(&self, position: Position) -> Option<Location> {
        position.in_file(self.file.clone()?)
    }

    fn syntax(&self, label: &str, error: &SyntaxError) -> Diagnostic {
        Diagnostic::new(label, "", &error.text).at(self.location(error.position))
    }

    fn read(&self, tree: Node, label: &str) -> Result<Resource, Vec<Diagnostic>> {
        let (kind, label) = self.read_header(&tree, label)?;
        let (metadata, rest) = split_metadata(tree, kind);
        let to_diagnostics = |errors: Vec<FieldError>| -> Vec<Diagnostic> {
            let error = |error: FieldError| {
                Diagnostic::new(&*label, error.path, &error.text).at(self.location(error.position))
            };
            errors.into_iter().map(error).collect()
        };
        let mut spec = kind.decode(&rest, COMMON_FIELDS, self.input);
        if let (Kind::Secret, Err(errors)) = (kind, &mut spec) {
            errors.iter_mut().for_each(redact_values);
        }
        match (decode::<Metadata>(&metadata, &[], self.input), spec) {
            (Ok(metadata), Ok(mut spec)) => {
                if let Spec::Settings(settings) = &mut spec {
                    settings
                        .service
                        .get_or_insert_with(|| metadata.name.clone());
                }
                let resource = Resource {
                    metadata,
                    spec,
                    location: self.location(rest.position),
                };
                let mut errors = resource.validate().errors;
                let size = resource.canonical_json().len();
                if size > RESOURCE_BYTES_MAX {
                    let text = format!(
                        "its stored form has {size} bytes, more than the limit of {} KiB; split it",
                        RESOURCE_BYTES_MAX >> 10
                    );
                    errors.push(FieldError {
                        path: String::new(),
                        text,
                        position: rest.position,
                    });
                }
                for error in &mut errors {
                    error.position = rest.locate(&error.path);
                }
                if errors.is_empty() {
                    Ok(resource)
                } else {
                    Err(to_diagnostics(errors))
                }
            }
            (metadata, spec) => {
                let errors = [metadata.err(), spec.err()];
                Err(to_diagnostics(
                    errors.into_iter().flatten().flatten().collect(),
                ))
            }
        }
    }

    /// Returns the kind, and the resource's label for diagnostics.
    fn read_header(&self, tree: &Node, label: &str) -> Result<(Kind, String), Vec<Diagnostic>> {
        let error = |path: &str, text: &str, node: &Node| {
            vec![Diagnostic::new(label, path, text).at(self.location(node.position))]
        };
        if !matches!(tree.value, Value::Map(_)) {
            return Err(error(
                "",
                "expected a map of fields; start with `kind:` and `name:`",
                tree,
            ));
        }
        if let Some((what, product)) = foreign_config(tree) {
            let text = format!("this is {what}; convert it with `skein import {product}`");
            return Err(error("", &text, tree));
        }
        let Some(node) = tree.field("kind") else {
            let text = match tree.field("resource") {
                Some(_) => "there is an unknown field beside `resource`; move it in there".into(),
                None => format!("`kind` is missing; {}", Kind::suggest("")),
            };
            return Err(error("", &text, tree));
        };
        let word = node.text().unwrap_or_default();
        let is_lenient = self.input != Input::Stored;
        let kind = word
            .trim()
            .parse::<Kind>()
            .ok()
            .filter(|kind| is_lenient || kind.as_str() == word)
            .ok_or_else(|| {
                error(
                    "kind",
                    &format!("unknown kind `{word}`; {}", Kind::suggest(word)),
                    node,
                )
            })?;
        // A misplaced paste could be anything, including a private key.
        let text = |field| {
            let text = tree.field(field).and_then(Node::text);
            text.filter(|text| text.len() <= NAME_BYTES_REPORTED_MAX)
        };
        let name = match text("name") {
            Some(name) => name,
            None if kind.is_singleton() => "default",
            None => "?",
        };
        let label = match text("namespace") {
            Some(namespace) if namespace != "default" => format!("{kind}/{namespace}/{name}"),
            _ => format!("{kind}/{name}"),
        };
        let schema = tree.field("schema").filter(|it| is_version(kind, it));
        let is_supported = |node: &Node| match &node.value {
            Value::Scalar(text, Style::Plain | Style::Bare) if !is_lenient => {
                **text == *SCHEMA.to_string()
            }
            Value::Scalar(..) if is_lenient => {
                decode::<u32>(node, &[], self.input).is_ok_and(|schema| schema == SCHEMA)
            }
            _ => false,
        };
        match schema.filter(|node| !is_supported(node)) {
            Some(node) => {
                let text =
                    format!("this version reads schema {SCHEMA} only; write `schema: {SCHEMA}`");
                Err(vec![
                    Diagnostic::new(label, "schema", &text).at(self.location(node.position)),
                ])
            }
            None => Ok((kind, label)),
        }
    }
}

/// Removes the input from an error in a Secret's `values`. Even a key may be part of a value, as in
/// `{ password: a,b }`.
fn redact_values(error: &mut FieldError) {
    if error.path.split('.').next() == Some("values") {
        error.path = "values".to_owned();
        error.text = redact_error(&error.text).to_owned();
    }
}

/// Recognises another product's document. Returns what it is, and the importer for it.
fn foreign_config(tree: &Node) -> Option<(&'static str, &'static str)> {
    let has = |name| tree.field(name).is_some();
    let version = tree.field("apiVersion").and_then(Node::text);
    let bootstrap = [
        "static_resources",
        "staticResources",
        "dynamic_resources",
        "dynamicResources",
    ];
    match version {
        Some(it) if it.contains(".istio.io/") => Some(("an Istio resource", "istio")),
        Some(it) if it.starts_with("gateway.networking.") => {
            Some(("a Gateway API resource", "gateway-api"))
        }
        _ if has("kind") => None,
        _ if bootstrap.into_iter().any(has) => Some(("an Envoy bootstrap file", "envoy")),
        _ => None,
    }
}

/// Whether a `schema` is the version of the stored form. In a KeyPolicy, only a number is.
fn is_version(kind: Kind, schema: &Node) -> bool {
    kind != Kind::KeyPolicy
        || matches!(&schema.value, Value::Scalar(text, _) if text.trim().parse::<u32>().is_ok())
}

/// Separates the fields of [`Metadata`] from those of the kind, and drops `kind` and the version.
fn split_metadata(tree: Node, kind: Kind) -> (Node, Node) {
    const HEAD_FIELDS: [&str; 2] = ["kind", "schema"];
    let position = tree.position;
    let (mut metadata, mut rest) = (Vec::new(), Vec::new());
    if let Value::Map(entries) = tree.value {
        for entry in entries {
            match &*entry.key {
                "schema" if !is_version(kind, &entry.node) => rest.push(entry),
                key if HEAD_FIELDS.contains(&key) => {}
                key if COMMON_FIELDS.contains(&key) => metadata.push(entry),
                _ => rest.push(entry),
            }
        }
    }
    if kind.is_singleton() && !metadata.iter().any(|entry| *entry.key == *"name") {
        let node = Node::new(
            Value::Scalar(DEFAULT_NAMESPACE.into(), Style::Quoted),
            position,
        );
        metadata.push(Entry {
            key: "name".into(),
            position,
            node,
        });
    }
    (
        Node::new(Value::Map(metadata), position),
        Node::new(Value::Map(rest), position),
    )
}
