//! Generates `docs/reference/resources/` from the JSON Schema and `config-examples/`, and checks that the
//! committed pages are up to date.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use proxy_config::{json_schema, parse_documents};
use serde_json::{Map, Value};

use crate::examples::examples;

/// Longer example strings are truncated to fit the table.
const EXAMPLE_BYTES_MAX: usize = 72;
/// Starts the last paragraph of an optional field's doc comment.
const DEFAULT_MARKER: &str = " Default: ";
/// Several kinds use this type, so it has a page of its own.
const FILTER: &str = "FilterSpec";
const LINE_WIDTH: usize = 120;
const GENERATED: &str = "<!-- Generated from the doc comments in crates/proxy-config. To update it, run\n\
                         SKEIN_WRITE_SCHEMA=1 cargo test -p proxy-config --test config -->";

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The schema, and an example value for each field of each type.
struct Reference {
    schema: Value,
    examples: BTreeMap<(String, String), String>,
}

impl Reference {
    fn new() -> Self {
        let mut reference = Self {
            schema: json_schema(),
            examples: BTreeMap::new(),
        };
        for (name, text) in examples() {
            for resource in parse_documents(&name, &text).unwrap() {
                let value: Value = serde_json::from_slice(&resource.canonical_json()).unwrap();
                reference.collect_examples(resource.kind().as_str(), &value);
            }
        }
        reference
    }

    /// Records the fields of `value` as examples for its type. The shortest example wins.
    fn collect_examples(&mut self, type_name: &str, value: &Value) {
        let (Some(fields), Some(known)) = (value.as_object(), self.fields(type_name)) else {
            return;
        };
        for (field, value) in fields {
            let text = value.to_string();
            let key = (type_name.to_owned(), field.clone());
            let shortest = self.examples.entry(key).or_insert_with(|| text.clone());
            if text.len() < shortest.len() {
                *shortest = text;
            }
            let items = match value {
                Value::Array(items) => items.iter().collect(),
                Value::Object(map) if known.get(field).is_some_and(is_map) => {
                    map.values().collect()
                }
                other => vec![other],
            };
            for name in known.get(field).map(referenced_types).unwrap_or_default() {
                let forms = self.definition(&name).map(referenced_types);
                for name in forms.into_iter().flatten().chain([name]) {
                    items
                        .iter()
                        .for_each(|item| self.collect_examples(&name, item));
                }
            }
        }
    }

    fn kinds(&self) -> impl Iterator<Item = &str> {
        let kinds = self.schema["oneOf"].as_array().unwrap().iter();
        kinds.map(|kind| kind["title"].as_str().unwrap())
    }

    fn definition(&self, name: &str) -> Option<&Value> {
        let kinds = self.schema["oneOf"].as_array().unwrap();
        let kind = kinds.iter().find(|kind| kind["title"] == name);
        kind.or_else(|| self.schema["$defs"].get(name))
    }

    fn fields(&self, name: &str) -> Option<Map<String, Value>> {
        let properties = self.definition(name)?.get("properties")?;
        properties.as_object().cloned()
    }

    /// The example for a field. A metadata field may borrow the example of another kind.
    fn example(&self, type_name: &str, field: &str) -> Option<&String> {
        let find = |name: &str| self.examples.get(&(name.to_owned(), field.to_owned()));
        let is_common = ["namespace", "labels", "annotations", "owner", "nodes"].contains(&field);
        find(type_name).or_else(|| find("VirtualHost").filter(|_| is_common))
    }

    /// The `default` column: `required`, or the default that the field's description ends with.
    fn default_of(&self, type_name: &str, field: &str) -> Option<String> {
        let definition = self.definition(type_name)?;
        let required = definition["required"].as_array();
        if required.is_some_and(|names| names.contains(&field.into())) {
            return Some("required".to_owned());
        }
        let schema = &definition["properties"][field];
        if let Some(constant) = schema.get("const") {
            return Some(format!("`{constant}`"));
        }
        if matches!((type_name, field), ("Defaults" | "RolloutPolicy", "name")) {
            return Some("`default`".to_owned());
        }
        let description = one_line(&schema["description"]);
        let (_, default) = description.rsplit_once(DEFAULT_MARKER)?;
        Some(default.trim_end_matches('.').to_owned())
    }

    /// The page of a kind, with a section for every type that it uses.
    fn page(&self, kind: &str) -> String {
        let mut page = format!("# {kind}\n\n{GENERATED}\n");
        let mut seen = BTreeSet::new();
        let mut queue = VecDeque::from([kind.to_owned()]);
        while let Some(name) = queue.pop_front() {
            if !seen.insert(name.clone()) {
                continue;
            }
            if name != kind {
                writeln!(page, "\n## {name}").unwrap();
            }
            if name == FILTER && kind != FILTER {
                writeln!(page, "\nSee [the filter reference]({}).", file_name(FILTER)).unwrap();
                continue;
            }
            let definition = self.definition(&name).unwrap();
            let description = definition["description"].as_str().unwrap_or_default();
            for paragraph in description.split("\n\n") {
                writeln!(page, "\n{}", wrap(paragraph)).unwrap();
            }
            if definition["anyOf"].is_array() {
                writeln!(page, "\nType: {}.", type_of(definition)).unwrap();
            }
            write_keywords(definition, &mut page);
            let mut next = referenced_types(definition);
            if let Some(fields) = self.fields(&name) {
                page += "\n| field | type | default | description |\n|---|---|---|---|\n";
                for (field, schema) in &fields {
                    page += &self.row(&name, field, schema);
                    next.extend(referenced_types(schema));
                }
            }
            queue.extend(next);
        }
        page
    }

    fn row(&self, type_name: &str, field: &str, schema: &Value) -> String {
        let mut description = one_line(&schema["description"]);
        description.truncate(
            description
                .rfind(DEFAULT_MARKER)
                .unwrap_or(description.len()),
        );
        if let Some(version) = schema["x-since"].as_str() {
            write!(description, " Requires version {version} on all nodes.").unwrap();
        }
        match self.example(type_name, field) {
            _ if schema.get("const").is_some() => {}
            // A long string is only illustrative, but a structured example may be copied.
            Some(value) if value.starts_with('"') && value.len() > EXAMPLE_BYTES_MAX => {
                let end = value.floor_char_boundary(EXAMPLE_BYTES_MAX);
                write!(description, "<br>Example: `{}…`", &value[..end]).unwrap();
            }
            Some(value) => write!(description, "<br>Example: `{value}`").unwrap(),
            None => {}
        }
        let default = self.default_of(type_name, field).unwrap_or_default();
        let cells = [format!("`{field}`"), type_of(schema), default, description];
        let cells = cells.map(|cell| cell.replace('|', "\\|"));
        format!("| {} |\n", cells.join(" | "))
    }

    fn index(&self) -> String {
        let mut page = format!("# Resources\n\n{GENERATED}\n\n");
        page += "The reference for every resource kind and field. Editors can complete and check \
                 config files with\n[skein.schema.json](../../../config-examples/skein.schema.json).\n\n\
                 | kind | description |\n|---|---|\n";
        for name in self.kinds() {
            let description = one_line(&self.definition(name).unwrap()["description"]);
            writeln!(page, "| [{name}]({}) | {description} |", file_name(name)).unwrap();
        }
        let filters = file_name(FILTER);
        writeln!(
            page,
            "\nThe entries of `filters` are in [the filter reference]({filters})."
        )
        .unwrap();
        page += "\n## Examples\n\n| file | description |\n|---|---|\n";
        for (name, text) in examples() {
            let first_paragraph = text.lines().map_while(|line| line.strip_prefix("# "));
            let description = first_paragraph.collect::<Vec<_>>().join(" ");
            writeln!(
                page,
                "| [{name}](../../../config-examples/{name}) | {description} |"
            )
            .unwrap();
        }
        page
    }
}

/// Writes the table of keywords, if the type is an enum.
fn write_keywords(definition: &Value, page: &mut String) {
    let mut rows = String::new();
    for variant in definition["oneOf"].as_array().into_iter().flatten() {
        if let Some(keyword) = variant["const"].as_str() {
            let description = one_line(&variant["description"]);
            writeln!(rows, "| `{keyword}` | {description} |").unwrap();
        }
    }
    let undocumented = definition["enum"].as_array().into_iter().flatten();
    for keyword in undocumented.filter_map(Value::as_str) {
        writeln!(rows, "| `{keyword}` | |").unwrap();
    }
    if !rows.is_empty() {
        write!(page, "\n| value | description |\n|---|---|\n{rows}").unwrap();
    }
}

fn is_map(schema: &Value) -> bool {
    schema["additionalProperties"].is_object() || schema["patternProperties"].is_object()
}

fn file_name(kind: &str) -> String {
    match kind {
        FILTER => "filters.md".to_owned(),
        kind => format!("{}.md", kind.to_lowercase()),
    }
}

fn one_line(description: &Value) -> String {
    let text = description.as_str().unwrap_or_default();
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn wrap(paragraph: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in paragraph.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < LINE_WIDTH => line.extend([" ", word]),
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}

/// The named types that a schema refers to, excluding those of its fields.
fn referenced_types(schema: &Value) -> BTreeSet<String> {
    match schema {
        Value::Object(fields) => {
            let inner = fields.iter().filter(|(key, _)| *key != "properties");
            let inner = inner.flat_map(|(_, value)| referenced_types(value));
            let own = schema["$ref"]
                .as_str()
                .and_then(|to| to.strip_prefix("#/$defs/"));
            inner.chain(own.map(str::to_owned)).collect()
        }
        Value::Array(items) => items.iter().flat_map(referenced_types).collect(),
        _ => BTreeSet::new(),
    }
}

fn type_of(schema: &Value) -> String {
    if let Some(reference) = schema["$ref"].as_str() {
        let name = reference.trim_start_matches("#/$defs/");
        return format!("[{name}](#{})", name.to_lowercase());
    }
    if let Some(forms) = schema["anyOf"].as_array() {
        let forms = forms.iter().filter(|form| form["type"] != "null");
        return forms.map(type_of).collect::<Vec<_>>().join(" or ");
    }
    if let Some(constant) = schema.get("const") {
        return format!("`{}`", constant.to_string().trim_matches('"'));
    }
    let name = match &schema["type"] {
        Value::Array(names) => names[0].as_str().unwrap_or_default(),
        name => name.as_str().unwrap_or_default(),
    };
    match name {
        "array" => format!("list of {}", type_of(&schema["items"])),
        "object" => {
            let values = schema["patternProperties"].as_object();
            let value = values.and_then(|values| values.values().next());
            let value = value.unwrap_or_else(|| &schema["additionalProperties"]);
            format!("map of {}", type_of(value))
        }
        other => other.to_owned(),
    }
}

#[test]
fn the_reference_pages_are_up_to_date() {
    let reference = Reference::new();
    let mut pages = vec![("README.md".to_owned(), reference.index())];
    pages.extend(
        reference
            .kinds()
            .chain([FILTER])
            .map(|kind| (file_name(kind), reference.page(kind))),
    );
    let directory = root().join("docs/reference/resources");
    if std::env::var_os("SKEIN_WRITE_SCHEMA").is_some() {
        fs::create_dir_all(&directory).unwrap();
        for (name, page) in &pages {
            fs::write(directory.join(name), page).unwrap();
        }
    }
    for (name, page) in pages {
        let shipped = fs::read_to_string(directory.join(&name)).unwrap_or_default();
        assert!(
            shipped == page,
            "docs/reference/resources/{name}: run the tests of this crate once with SKEIN_WRITE_SCHEMA=1 and \
             commit the file"
        );
    }
}

#[test]
fn every_field_has_a_description_a_default_and_an_example() {
    let reference = Reference::new();
    let mut missing = Vec::new();
    let definitions = reference.schema["$defs"].as_object().unwrap();
    for name in reference
        .kinds()
        .chain(definitions.keys().map(String::as_str))
    {
        for (field, schema) in reference.fields(name).into_iter().flatten() {
            assert!(
                schema["description"].is_string(),
                "{name}.{field} has no doc comment"
            );
            assert!(
                reference.default_of(name, &field).is_some(),
                "the doc comment of {name}.{field} must end with a `Default:` paragraph"
            );
            if reference.example(name, &field).is_none() {
                missing.push(format!("{name}.{field}"));
            }
        }
    }
    assert!(
        missing.is_empty(),
        "in no example; add them to config-examples/every-setting.yaml: {missing:#?}"
    );
}
