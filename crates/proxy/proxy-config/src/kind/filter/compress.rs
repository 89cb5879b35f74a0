//! The settings of the `compress` filter.

mod media_range;

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;
pub use crate::value::encoding::Encoding;
use crate::value::is_default;
use crate::value::units::Size;
pub use media_range::MediaRange;

/// The maximum length of `content_types`. A response is compared with every entry.
const CONTENT_TYPES_MAX: usize = 64;
const DEFAULT_MIN_SIZE: Size = Size(256);
const DEFAULT_MAX_ACTIVE: u32 = 1024;
const DEFAULT_LEVEL: u8 = 3;
const DEFAULT_CONTENT_TYPES: [&str; 13] = [
    "text/*",
    "application/json",
    "application/javascript",
    "application/x-javascript",
    "application/xml",
    "application/x-ndjson",
    "application/yaml",
    "application/wasm",
    "application/*+json",
    "application/*+xml",
    "image/svg+xml",
    "font/ttf",
    "font/otf",
];

/// Compresses responses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CompressSpec {
    /// The encodings to offer. Among those that the client rates equally, the first is used.
    ///
    /// Default: `[zstd, br, gzip]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(alias = "algorithms")]
    pub encodings: Option<Vec<Encoding>>,
    /// Responses with a smaller `Content-Length` are not compressed.
    ///
    /// Default: `256B`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(alias = "min_length")]
    pub min_size: Option<Size>,
    /// The content types to compress.
    ///
    /// Default: text, JSON, JavaScript, XML, YAML, SVG, WebAssembly and uncompressed fonts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_types: Option<Vec<MediaRange>>,
    /// The compression level of each encoding.
    ///
    /// Default: 3 for each.
    #[serde(default, skip_serializing_if = "is_default")]
    pub levels: CompressLevelsSpec,
    /// The most responses that the filter compresses at once on each node, which bounds its memory.
    /// Further responses are sent uncompressed.
    ///
    /// Default: `1024`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_active: Option<u32>,
}

/// Compression levels. A higher level gives smaller responses, and needs more CPU time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CompressLevelsSpec {
    /// From 1 to 9.
    ///
    /// Default: `3`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gzip: Option<u8>,
    /// From 1 to 6. Higher levels would need 8 MiB or more for each response.
    ///
    /// Default: `3`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(alias = "brotli")]
    pub br: Option<u8>,
    /// From 1 to 12.
    ///
    /// Default: `3`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zstd: Option<u8>,
}

impl FilterSettings for CompressSpec {
    type Compiled = Compress;

    fn validate(&self, at: Validator<'_>) {
        const EMPTY: &str = "the list is empty; add an entry, or remove the field for its default";
        let Self {
            encodings,
            min_size: _,
            content_types,
            levels: CompressLevelsSpec { gzip, br, zstd },
            max_active,
        } = self;
        if let Some(encodings) = encodings {
            let at = at.field("encodings");
            at.reject_if(encodings.is_empty(), EMPTY);
            at.unique(encodings);
        }
        if let Some(types) = content_types {
            let at = at.field("content_types");
            at.reject_if(types.is_empty(), EMPTY);
            at.max_entries(types.len(), CONTENT_TYPES_MAX, "use a wildcard");
            at.unique(types);
        }
        let levels = at.field("levels");
        levels.field("gzip").in_range(*gzip, 1..=9);
        levels.field("br").in_range(*br, 1..=6);
        levels.field("zstd").in_range(*zstd, 1..=12);
        at.field("max_active").nonzero(*max_active);
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<Compress> {
        let Self {
            encodings,
            min_size,
            content_types,
            levels,
            max_active,
        } = self;
        let default_types = || {
            let ranges = DEFAULT_CONTENT_TYPES.iter().map(|text| text.parse());
            ranges.map(|it| it.expect("a valid range")).collect()
        };
        Some(Compress {
            encodings: encodings.as_deref().unwrap_or(&Encoding::ALL).to_vec(),
            min_size: min_size.unwrap_or(DEFAULT_MIN_SIZE).0,
            max_active: max_active.unwrap_or(DEFAULT_MAX_ACTIVE),
            content_types: content_types.clone().unwrap_or_else(default_types),
            levels: *levels,
        })
    }
}

/// The compiled form of [`CompressSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct Compress {
    /// The encodings to offer, in order of preference.
    pub encodings: Vec<Encoding>,
    /// The smallest known length, in bytes, that is compressed.
    pub min_size: u64,
    /// The most responses that are compressed at once.
    pub max_active: u32,
    content_types: Vec<MediaRange>,
    levels: CompressLevelsSpec,
}

impl Compress {
    /// The content types that are compressed.
    pub fn content_types(&self) -> &[MediaRange] {
        &self.content_types
    }

    /// Whether responses with this `Content-Type` header are compressed.
    pub fn compresses_type(&self, content_type: &[u8]) -> bool {
        let mut parts = content_type.split(|byte| *byte == b';');
        let media_type = parts.next().unwrap_or_default().trim_ascii();
        self.content_types.iter().any(|it| it.matches(media_type))
    }

    /// The compression level of an encoding.
    pub fn level(&self, encoding: Encoding) -> u8 {
        let level = match encoding {
            Encoding::Zstd => self.levels.zstd,
            Encoding::Brotli => self.levels.br,
            Encoding::Gzip => self.levels.gzip,
        };
        level.unwrap_or(DEFAULT_LEVEL)
    }
}

impl fmt::Display for Compress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.encodings.iter().map(|it| it.as_str()).collect();
        let (names, min_size) = (names.join(", "), Size(self.min_size));
        write!(f, "{names} for responses of {min_size} or more")
    }
}

#[cfg(test)]
mod tests {
    use crate::parse_documents;

    #[test]
    fn invalid_settings_are_rejected_at_their_field() {
        for (settings, expected) in [
            ("encodings: []", "encodings: the list is empty"),
            (
                "encodings: [br, Brotli]",
                "encodings[1]: `br` is given twice",
            ),
            ("encodings: [deflate]", "encodings[0]: "),
            (
                "content_types: [json]",
                "content_types[0]: \"json\" is not a content type",
            ),
            ("levels: { br: 11 }", "levels.br: out of range; set 1 to 6"),
            ("max_active: 0", "max_active: value is 0"),
        ] {
            let yaml = format!(
                "{{ kind: Listener, name: a, bind: ':80', protocol: http, \
                 filters: [{{ compress: {{ {settings} }} }}] }}"
            );
            let error = parse_documents("in", &yaml).unwrap_err()[0].to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
