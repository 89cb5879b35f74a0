//! Response compression. Envoy has a filter for each encoding, and Skein one for all.

use serde_json::{Value, json};

use super::filter::Filter;
use crate::envoy::extension::Extension;
use crate::envoy::read::{Read, extend};
use crate::envoy::settings::{check_field, drop_enabled, number, runtime_flag, texts};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::{self, unique, without_defaults};

/// Envoy's default, in bytes.
const MIN_SIZE_DEFAULT: u64 = 30;

pub(super) fn convert(config: Field<'_>, own: Option<Field<'_>>) -> Option<Filter> {
    let overrides = own.and_then(|own| own.get("overrides"));
    // The oldest filter has its library's settings itself, and the next has them under this name.
    let base = config.get("compressor").unwrap_or(config);
    let response = base.get("response_direction_config");
    for level in [Some(config), Some(base), response, overrides]
        .into_iter()
        .flatten()
    {
        account_for(level);
    }
    let library = overrides.and_then(|it| it.get("compressor_library"));
    let (encoding, level) = match library.or_else(|| base.get("compressor_library")) {
        Some(library) => read_library(library)?,
        None => ("gzip", gzip_level(config)),
    };
    let common = response
        .and_then(|it| it.get("common_config"))
        .unwrap_or(base);
    let min_size =
        number(common, "min_content_length").or_else(|| number(common, "content_length"));
    let why = "Skein's usual content types, or those in `content_type`, are compressed";
    drop_enabled(common, &["content_type_matcher"], Impact::Behavior, why);
    let types = texts(common, "content_type").into_iter();
    let settings = without_defaults(json!({
        "encodings": [encoding],
        "min_size": value::size(min_size.unwrap_or(MIN_SIZE_DEFAULT)),
        "content_types": unique(types.map(str::to_ascii_lowercase)),
        "levels": without_defaults(json!({encoding: level})),
    }));
    let switch = common
        .get("enabled")
        .or_else(|| base.get("runtime_enabled"));
    if !switch.is_none_or(runtime_flag) {
        return None;
    }
    if let Err(error) = check_field("filters", &json!([{"compress": settings}])) {
        config.differs(
            Impact::Behavior,
            &format!("responses are not compressed: {error}"),
        );
        return None;
    }
    Some(Filter::new("compress", settings))
}

/// Appends a filter, or merges it into the last one if both compress the same responses.
pub(super) fn push(chain: &mut Vec<Filter>, filter: Filter) {
    let is_alike = |last: &&mut Filter| {
        let same = |name: &str| last.settings[name] == filter.settings[name];
        [last.kind, filter.kind] == ["compress"; 2] && same("min_size") && same("content_types")
    };
    let Some(last) = chain.last_mut().filter(is_alike) else {
        return chain.push(filter);
    };
    let encodings = [&last.settings, &filter.settings].map(|it| it["encodings"].as_array());
    let encodings = json!(unique(encodings.into_iter().flatten().flatten()));
    last.settings["encodings"] = encodings;
    let mut levels = json!({});
    extend(&mut levels, last.settings["levels"].take());
    extend(&mut levels, filter.settings["levels"].clone());
    last.settings["levels"] = levels;
    last.settings = without_defaults(Value::take(&mut last.settings));
}

/// The encoding and its level.
fn read_library(library: Field<'_>) -> Option<(&'static str, Option<u64>)> {
    let extension = Extension::of(library);
    let config = extension.config.unwrap_or(library);
    account_for(config);
    let level = |name, max: u64| {
        let level = number(config, name)?;
        if !(1..=max).contains(&level) {
            let why = format!("the nearest level from 1 to {max} is used");
            config.differs(Impact::Behavior, &why);
        }
        Some(level.clamp(1, max))
    };
    match extension.kind.as_str() {
        "Gzip" => Some(("gzip", gzip_level(config))),
        "Brotli" => Some(("br", level("quality", 6))),
        "Zstd" => Some(("zstd", level("compression_level", 12))),
        _ => {
            let why = "responses are not compressed with this library; use gzip, Brotli or zstd";
            library.dropped(Impact::Behavior, why);
            None
        }
    }
}

fn gzip_level(config: Field<'_>) -> Option<u64> {
    match config.keyword_of("compression_level")?.as_str() {
        "BEST_SPEED" | "SPEED" => Some(1),
        "BEST_COMPRESSION" | "BEST" => Some(9),
        name => (name.rsplit('_').next()?.parse().ok()).filter(|level| (1..=9).contains(level)),
    }
}

fn account_for(level: Field<'_>) {
    level.same_all(&["choose_first", "weaken_etag_on_compress"]);
    let tuning = [
        "memory_level",
        "window_bits",
        "chunk_size",
        "compression_strategy",
        "encoder_mode",
        "input_block_bits",
        "disable_literal_context_modeling",
        "enable_checksum",
        "strategy",
        "dictionary",
    ];
    let why = "Skein's encoders have fixed settings, apart from their level";
    drop_enabled(level, &tuning, Impact::Behavior, why);
    let exceptions = ["disable_on_etag_header", "uncompressible_response_codes"];
    let why = "such responses are compressed too, and their `etag` becomes weak; send \
               `cache-control: no-transform` to prevent it";
    drop_enabled(level, &exceptions, Impact::Behavior, why);
    let removals = [
        "remove_accept_encoding_header",
        "response_direction_config.remove_accept_encoding_header",
    ];
    let why = "the upstream receives `accept-encoding`, and may compress the response itself";
    drop_enabled(level, &removals, Impact::Behavior, why);
    let why = "responses have no header that explains their compression";
    drop_enabled(level, &["status_header_enabled"], Impact::Telemetry, why);
    let why = "requests are forwarded uncompressed";
    drop_enabled(level, &["request_direction_config"], Impact::Behavior, why);
}
