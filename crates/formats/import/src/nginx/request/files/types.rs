//! Content types: `types`, `default_type` and `charset`.

use serde_json::{Map, Value, json};

use crate::finding::Impact::{Behavior, Routing};
use crate::nginx::input::BUILTIN_TYPES;
use crate::nginx::request::Request;
use crate::nginx::syntax::Directive;

/// nginx's table if the config has none.
const MINIMAL: [(&str, &str); 3] = [
    ("html", "text/html"),
    ("gif", "image/gif"),
    ("jpg", "image/jpeg"),
];
/// The usual types of the files that may get a charset.
const TEXTS: [(&str, &str); 8] = [
    ("html", "text/html"),
    ("htm", "text/html"),
    ("txt", "text/plain"),
    ("xml", "text/xml"),
    ("css", "text/css"),
    ("js", "application/javascript"),
    ("json", "application/json"),
    ("rss", "application/rss+xml"),
];
const CHARSET_TYPES: &str =
    "text/xml text/plain text/vnd.wap.wml application/javascript application/rss+xml";
pub(super) const FIELDS: [&str; 3] = ["content_types", "builtin_types", "default_type"];

pub(super) fn extension(path: &str) -> Option<String> {
    let (_, extension) = path.rsplit('/').next()?.rsplit_once('.')?;
    Some(extension.to_ascii_lowercase())
}

/// The type that `files` gives a path. `None` if only the proxy's built-in table has it.
pub(in crate::nginx::request) fn type_of<'v>(files: &'v Value, path: &str) -> Option<&'v str> {
    let default = files["default_type"]
        .as_str()
        .or(Some("application/octet-stream"));
    let Some(extension) = extension(path) else {
        return default;
    };
    match files["content_types"][&extension].as_str() {
        None if files["builtin_types"] == false => default,
        None => TEXTS.iter().find(|it| it.0 == extension).map(|it| it.1),
        listed => listed,
    }
}

impl Request<'_, '_> {
    /// The [`FIELDS`] of `files`.
    pub(super) fn type_fields(&mut self) -> Result<Value, String> {
        let blocks = self.state.scope.all("types");
        let is_builtin =
            |block: &Directive| block.children().iter().any(|it| it.name == BUILTIN_TYPES);
        let has_builtin = blocks.iter().copied().any(is_builtin);
        let is_assumed = has_builtin || self.state.scope.0[0].all("types").any(is_builtin);
        let mut entries = Vec::from_iter(MINIMAL.into_iter().filter(|_| blocks.is_empty()));
        if has_builtin {
            self.cx.report(self.server(), Behavior, "mime.types is not in the input, so files get Skein's built-in content types; import the output of `nginx -T` to keep yours");
            entries.extend(
                TEXTS
                    .into_iter()
                    .filter(|it| self.with_charset(it.1) != it.1),
            );
        }
        for entry in blocks.into_iter().flat_map(Directive::children) {
            entries.extend(entry.args.iter().map(|it| (it.as_str(), &*entry.name)));
        }
        self.cx.spend(10 * entries.len())?;
        // An extension starts after the last dot.
        let entries = entries.into_iter().filter(|it| !it.0.contains('.'));
        let types = Map::from_iter(
            entries.map(|it| (it.0.to_ascii_lowercase(), json!(self.with_charset(it.1)))),
        );
        let default = self
            .state
            .scope
            .text("default_type")
            .or_else(|| (!is_assumed).then_some("text/plain"));
        Ok(json!({
            "content_types": (!types.is_empty()).then_some(types),
            "builtin_types": (!has_builtin).then_some(false),
            "default_type": default.map(|it| self.with_charset(it)),
        }))
    }

    fn with_charset(&self, content_type: &str) -> String {
        let scope = &self.state.scope;
        let is_listed = || match scope.get("charset_types") {
            _ if content_type == "text/html" => true,
            Some(types) => types.has("*") || types.has(content_type),
            None => CHARSET_TYPES.split(' ').any(|it| it == content_type),
        };
        match scope.unless_off("charset").filter(|_| is_listed()) {
            Some(charset) => format!("{content_type}; charset={}", charset.arg(0)),
            None => content_type.to_owned(),
        }
    }

    /// Applies `charset` to a fixed text, and reports where it has no equivalent.
    pub(in crate::nginx::request) fn declare_charset(&mut self, route: &mut Value) {
        let Some(charset) = self.state.scope.unless_off("charset") else {
            return;
        };
        let name = charset.arg(0).to_ascii_lowercase();
        let source = self.state.scope.text("source_charset");
        if name.contains('$') || source.is_some_and(|it| !it.eq_ignore_ascii_case(&name)) {
            self.cx.report(
                charset,
                Routing,
                "the charset must be fixed, and bodies are not recoded",
            );
        } else if route.get("to").is_some() {
            let impact = if matches!(&*name, "utf-8" | "utf8") {
                Behavior
            } else {
                Routing
            };
            self.cx.report(
                charset,
                impact,
                "no charset is added to the upstream's content type",
            );
        } else if let Some(Value::String(text)) = route.pointer_mut("/respond/headers/content-type")
        {
            *text = self.with_charset(text);
        }
    }
}
