//! Prepares Settings for a diff by line.

use serde_json::Value as Json;

use crate::kind::Kind;
use crate::kind::resource::Resource;

impl Resource {
    /// Like [`Self::to_yaml`], but with one line for each line of a file. It is only for display.
    pub fn to_diff_yaml(&self) -> String {
        if self.kind() != Kind::Settings {
            return self.to_yaml();
        }
        let mut value = serde_json::from_slice(&self.canonical_json()).unwrap_or_default();
        split(&mut value);
        serde_saphyr::to_string(&value).expect("every JSON value has a YAML form")
    }
}

/// In the stored form of a Settings, replaces each text that YAML would escape into one long line,
/// such as a file with CRLF, by the list of its lines. The result is only for display.
pub fn split_escaped_lines(resource: &mut Json) {
    if resource["kind"] == "Settings" {
        split(resource);
    }
}

fn split(value: &mut Json) {
    let is_block = |text: &str| {
        !text.contains(['\r', '\u{feff}'])
            && serde_saphyr::to_string(&text).is_ok_and(|yaml| yaml.starts_with('|'))
    };
    match value {
        Json::Array(items) => items.iter_mut().for_each(split),
        Json::Object(fields) => fields.values_mut().for_each(split),
        Json::String(text) if text.contains('\n') && !is_block(text) => {
            *value = text.split_inclusive('\n').collect();
        }
        _ => {}
    }
}
