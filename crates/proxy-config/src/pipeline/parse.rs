//! Text to resources: the faults of every document are told, each with its place.
//!
//! Owns what can be said of one resource, or one input, without knowing the others of the store.
//! Never links.

pub(crate) mod lenient;
#[cfg(test)]
mod spelling_tests;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;

use serde::de::DeserializeOwned;

use crate::diagnostic::{Diagnostic, Location};
use crate::resource::{
    ClusterSpec, DefaultsSpec, Kind, ListenerSpec, Metadata, RESOURCE_BYTES_MAX, Resource,
    ResourceId, SCHEMA, SecretSpec, Spec, VirtualHostSpec,
};
use crate::syntax::decode::{FieldError, Input, decode};
use crate::syntax::tree::{
    Entry, Node, Position, Style, SyntaxError, Value, parse_json, parse_yaml,
};
use crate::value::DEFAULT_NAMESPACE;

pub use lenient::{decode_text, parse_put, parse_settings};

/// A longer name is none, and is not told.
const NAME_BYTES_REPORTED_MAX: usize = 64;

/// Reads every document of one input, YAML or JSON; `source` names it in faults.
///
/// # Errors
/// All faults of all documents; a syntax fault, or an input above
/// [`INPUT_BYTES_MAX`](crate::INPUT_BYTES_MAX), alone.
pub fn parse_documents(source: &str, text: &str) -> Result<Vec<Resource>, Vec<Diagnostic>> {
    parse_sources([(source, text)])
}

/// Reads several inputs as one: no resource may be written twice in them.
///
/// # Errors
/// All faults of all inputs.
pub fn parse_sources<'a>(
    sources: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Result<Vec<Resource>, Vec<Diagnostic>> {
    let mut resources = Vec::new();
    let mut errors = Vec::new();
    for (source, text) in sources {
        match crate::syntax::root_cause::with_root_cause(source, text, |text| {
            read_source(source, text)
        }) {
            Ok(mut found) => resources.append(&mut found),
            Err(mut found) => errors.append(&mut found),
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
            let text = format!("it is written twice, first at {at}; keep one of them");
            let id = resource.id().to_string();
            errors.push(Diagnostic::new(id, "", &text).at(resource.location.clone()));
        }
    }
    if errors.is_empty() {
        Ok(resources)
    } else {
        Err(errors)
    }
}

fn read_source(source: &str, text: &str) -> Result<Vec<Resource>, Vec<Diagnostic>> {
    let reader = Reader::lenient(source);
    let documents = parse_yaml(text).map_err(|error| vec![reader.syntax(source, &error)])?;
    let (mut resources, mut errors) = (Vec::new(), Vec::new());
    for (index, document) in documents.into_iter().enumerate() {
        match reader.read(document, &format!("{source}: document {}", index + 1)) {
            Ok(resource) => {
                errors.append(&mut resource.ignored_fields());
                resources.push(resource);
            }
            Err(mut found) => errors.append(&mut found),
        }
    }
    match errors.is_empty() {
        true => Ok(resources),
        false => Err(errors),
    }
}

/// Reads what the store holds under `key`: JSON, in the spellings that every version reads.
///
/// # Errors
/// All faults of the value, also where it says another kind or name than its key.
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
    // It stays for long, and may have thousands of routes.
    if let Spec::VirtualHost(spec) = &mut resource.spec {
        spec.routes.shrink_to_fit();
    }
    Ok(resource)
}

fn id_of_key(key: &str) -> Result<ResourceId, Vec<Diagnostic>> {
    ResourceId::from_key(key).ok_or_else(|| {
        let text = "this is not the key of a resource; write /skein/config/<namespace>/<kind>/<name>, \
                    or use `skein apply`";
        vec![Diagnostic::new(key, "", text)]
    })
}

fn check_id(resource: &Resource, id: &ResourceId) -> Result<(), Vec<Diagnostic>> {
    if resource.id() == *id {
        return Ok(());
    }
    let text = format!(
        "the value under this key says that it is {}; write it under {}",
        resource.id(),
        resource.key()
    );
    Err(vec![Diagnostic::new(id.to_string(), "", &text)])
}

/// Turns trees into resources.
struct Reader {
    /// The input's name; none for stored values, which have no places either.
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
        let file = self.file.clone()?;
        (position.line > 0).then_some(Location {
            file,
            line: position.line,
            column: position.column,
        })
    }

    fn syntax(&self, label: &str, error: &SyntaxError) -> Diagnostic {
        Diagnostic::new(label, "", &error.text).at(self.location(error.position))
    }

    fn read(&self, tree: Node, label: &str) -> Result<Resource, Vec<Diagnostic>> {
        let (kind, label) = self.read_header(&tree, label)?;
        let (metadata, rest) = split_metadata(tree, kind);
        let to_diagnostics = |findings: Vec<FieldError>| -> Vec<Diagnostic> {
            let error = |finding: FieldError| {
                Diagnostic::new(&*label, finding.path, &finding.text)
                    .at(self.location(finding.position))
            };
            findings.into_iter().map(error).collect()
        };
        let spec = match kind {
            Kind::Defaults => spec::<DefaultsSpec>(&rest, self.input).map(Spec::Defaults),
            Kind::Cluster => spec::<Box<ClusterSpec>>(&rest, self.input).map(Spec::Cluster),
            Kind::VirtualHost => spec::<VirtualHostSpec>(&rest, self.input).map(Spec::VirtualHost),
            Kind::Listener => spec::<ListenerSpec>(&rest, self.input).map(Spec::Listener),
            Kind::Secret => spec::<SecretSpec>(&rest, self.input).map(Spec::Secret),
        };
        match (decode::<Metadata>(&metadata, &[], self.input), spec) {
            (Ok(metadata), Ok(spec)) => {
                let resource = Resource {
                    metadata,
                    spec,
                    location: self.location(rest.position),
                };
                let mut findings = crate::validation::check(&resource);
                let size = resource.canonical_json().len();
                if size > RESOURCE_BYTES_MAX {
                    let text = format!(
                        "its stored form has {size} bytes, more than the limit of {} KiB; split it",
                        RESOURCE_BYTES_MAX >> 10
                    );
                    findings.push(FieldError {
                        path: String::new(),
                        text,
                        position: rest.position,
                    });
                }
                for finding in &mut findings {
                    finding.position = rest.locate(&finding.path);
                }
                if findings.is_empty() {
                    Ok(resource)
                } else {
                    Err(to_diagnostics(findings))
                }
            }
            (metadata, spec) => {
                let findings = [metadata.err(), spec.err()];
                Err(to_diagnostics(
                    findings.into_iter().flatten().flatten().collect(),
                ))
            }
        }
    }

    /// The kind, and what to call this resource in faults.
    fn read_header(&self, tree: &Node, label: &str) -> Result<(Kind, String), Vec<Diagnostic>> {
        let error = |path: &str, text: &str, node: &Node| {
            vec![Diagnostic::new(label, path, text).at(self.location(node.position))]
        };
        if !matches!(tree.value, Value::Map(_)) {
            return Err(error(
                "",
                "expected a map of fields; begin with `kind:` and `name:`",
                tree,
            ));
        }
        let Some(node) = tree.field("kind") else {
            let text = match tree.field("static_resources") {
                Some(_) => {
                    "this is an Envoy bootstrap file; write one document for each Listener, \
                            VirtualHost and Cluster, as docs/coming-from.md shows"
                        .to_owned()
                }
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
        // What is pasted in the wrong place may be anything, a private key too.
        let text = |field| {
            let text = tree.field(field).and_then(Node::text);
            text.filter(|text| text.len() <= NAME_BYTES_REPORTED_MAX)
        };
        let name = match text("name") {
            Some(name) => name,
            None if kind == Kind::Defaults => "default",
            None => "?",
        };
        let label = match text("namespace") {
            Some(namespace) if namespace != "default" => format!("{kind}/{namespace}/{name}"),
            _ => format!("{kind}/{name}"),
        };
        let schema = tree.field("schema");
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

fn spec<T: DeserializeOwned>(rest: &Node, input: Input) -> Result<T, Vec<FieldError>> {
    const COMMON_FIELDS: &[&str] = &[
        "kind",
        "schema",
        "namespace",
        "name",
        "labels",
        "annotations",
        "nodes",
    ];
    decode(rest, COMMON_FIELDS, input)
}

/// Parts the fields of [`Metadata`] from those of the kind; what `head` read goes.
fn split_metadata(tree: Node, kind: Kind) -> (Node, Node) {
    const HEAD_FIELDS: [&str; 2] = ["kind", "schema"];
    const METADATA_FIELDS: [&str; 5] = ["namespace", "name", "labels", "annotations", "nodes"];
    let position = tree.position;
    let (mut metadata, mut rest) = (Vec::new(), Vec::new());
    if let Value::Map(entries) = tree.value {
        for entry in entries {
            match &*entry.key {
                key if METADATA_FIELDS.contains(&key) => metadata.push(entry),
                key if HEAD_FIELDS.contains(&key) => {}
                _ => rest.push(entry),
            }
        }
    }
    // There is one Defaults only: it needs no name.
    if kind == Kind::Defaults && !metadata.iter().any(|entry| *entry.key == *"name") {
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
