//! `compress`, as one compressor for each encoding.

use std::collections::BTreeSet;

use proxy_config::filter::compress::{Compress, Encoding};
use serde_json::json;

use super::step::Step;
use crate::json::{extension, flag};

/// Envoy has no wildcards in content types, so each is replaced by those of these that it matches.
const COMMON_TYPES: [&str; 17] = [
    "application/atom+xml",
    "application/javascript",
    "application/json",
    "application/ld+json",
    "application/manifest+json",
    "application/problem+json",
    "application/rss+xml",
    "application/xhtml+xml",
    "application/xml",
    "image/svg+xml",
    "text/css",
    "text/csv",
    "text/html",
    "text/javascript",
    "text/markdown",
    "text/plain",
    "text/xml",
];

pub(super) fn steps(settings: &Compress) -> Vec<Step> {
    let listed = settings.content_types().iter().map(ToString::to_string);
    let mut types: BTreeSet<_> = listed.filter(|name| !name.contains('*')).collect();
    let common = COMMON_TYPES.into_iter();
    let common = common.filter(|name| settings.compresses_type(name.as_bytes()));
    types.extend(common.map(str::to_owned));
    if types.is_empty() {
        // Envoy would use its own defaults.
        return Vec::new();
    }
    let step = |(index, encoding): (usize, &Encoding)| {
        let level = settings.level(*encoding);
        let (kind, library) = match encoding {
            Encoding::Zstd => (
                "zstd.compressor.v3.Zstd",
                json!({"compression_level": level}),
            ),
            Encoding::Brotli => ("brotli.compressor.v3.Brotli", json!({"quality": level})),
            Encoding::Gzip => {
                let level = format!("COMPRESSION_LEVEL_{level}");
                (
                    "gzip.compressor.v3.Gzip",
                    json!({"compression_level": level}),
                )
            }
        };
        let library = extension(encoding.as_str(), &format!("compression.{kind}"), library);
        let fields = json!({
            "compressor_library": library,
            "choose_first": flag(index == 0),
            "response_direction_config": {"common_config": {
                "min_content_length": settings.min_size.min(u32::MAX.into()),
                "content_type": types,
            }},
        });
        Step::new("compressor", "Compressor", fields)
    };
    settings.encodings.iter().enumerate().map(step).collect()
}
