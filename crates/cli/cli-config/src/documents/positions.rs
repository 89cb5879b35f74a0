//! Adds file positions to diagnostics that were produced without the source text.

use std::collections::HashMap;

use cli_base::error::DiagnosticLine;
use proxy_config::Resource;
use proxy_syntax::{Location, SourceMap};

/// Locates the `diagnostics` that lack a position in `texts`, which define `resources`.
pub(super) fn add(
    diagnostics: &mut [DiagnosticLine],
    resources: &[Resource],
    texts: &[(String, String)],
) {
    if diagnostics.is_empty() {
        return;
    }
    let documents: HashMap<String, &Location> = resources
        .iter()
        .filter_map(|it| Some((it.id().to_string(), it.location.as_ref()?)))
        .collect();
    let texts: HashMap<&str, &str> = texts
        .iter()
        .map(|(name, text)| (&**name, &**text))
        .collect();
    let mut parsed: HashMap<&str, SourceMap> = HashMap::new();
    for diagnostic in diagnostics.iter_mut().filter(|it| it.line.is_none()) {
        // Without a field, the second part is prose that matches no field.
        let (resource, rest) = diagnostic.text.split_once(": ").unwrap_or_default();
        let path = rest.split_once(": ").map_or("", |(path, _)| path);
        let position = if let Some(&document) = documents.get(resource) {
            diagnostic.resource = Some(resource.to_owned());
            let file = &*document.file;
            let source = parsed
                .entry(file)
                .or_insert_with(|| SourceMap::new(file, texts[file]));
            source
                .locate(document, path)
                .unwrap_or_else(|| document.clone())
        } else {
            // A diagnostic about a stored resource points to the document that it names as the cause.
            let message = diagnostic.message.as_deref().unwrap_or_default();
            match message
                .split([' ', '('])
                .find_map(|word| documents.get(word))
            {
                Some(&document) => document.clone(),
                None => continue,
            }
        };
        diagnostic.text = format!("{} ({position})", diagnostic.text);
        diagnostic.file = Some(position.file.to_string());
        (diagnostic.line, diagnostic.column) = (Some(position.line), Some(position.column));
    }
}
