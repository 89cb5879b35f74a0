//! The version of JSON Schema that a schema is written in.

use serde_json::Value as Json;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Draft {
    V4,
    V6,
    V7,
    V2019,
    V2020,
}

impl Draft {
    /// `None` for any other metaschema, which may disable some keywords.
    pub(super) fn of(schema: &Json) -> Option<Self> {
        let Some(url) = schema["$schema"].as_str() else {
            return Some(Self::V2020);
        };
        let url = url.strip_suffix('#').unwrap_or(url);
        let path = url.strip_prefix("http://json-schema.org/");
        match path.or_else(|| url.strip_prefix("https://json-schema.org/"))? {
            "draft-04/schema" => Some(Self::V4),
            "draft-06/schema" => Some(Self::V6),
            "draft-07/schema" => Some(Self::V7),
            "draft/2019-09/schema" => Some(Self::V2019),
            "draft/2020-12/schema" | "schema" => Some(Self::V2020),
            _ => None,
        }
    }

    /// The keyword that has a schema for each position of a list.
    pub(super) fn tuple_keyword(self) -> &'static str {
        match self {
            Self::V2020 => "prefixItems",
            _ => "items",
        }
    }
}
