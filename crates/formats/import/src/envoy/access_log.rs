//! Access logs. A log that cannot be converted never blocks the import.

use proxy_config::access_log::Template;
use proxy_config::resource::{FlagCode, LogFormat, LogPath};
use serde_json::{Map, Value, json};

use super::context::Context;
use super::extension::Extension;
use super::read::{Read, compact, parses, push_new};
use crate::field::Field;
use crate::finding::Impact::Telemetry;
use crate::value;

/// The most logs that Defaults may have.
const LOGS_MAX: usize = 8;

/// Adds the logs of a listener, a connection manager or a proxy to the mesh's.
pub(super) fn convert<'a>(parent: Field<'a>, cx: &mut Context<'a, '_>) {
    parent.drop_each(
        &[
            "access_log_options",
            "access_log_flush_interval",
            "flush_access_log_on_new_request",
            "flush_access_log_on_connected",
        ],
        Telemetry,
        "a request or connection is logged once, when it ends",
    );
    for field in parent.list("access_log") {
        let Some(log) = log(field) else { continue };
        if cx.telemetry.logs.len() == LOGS_MAX && !cx.telemetry.logs.contains(&log) {
            field.dropped(Telemetry, "a mesh has at most 8 access logs");
            continue;
        }
        push_new(&mut cx.telemetry.logs, log);
        cx.telemetry.origin.get_or_insert(field);
    }
}

fn log(field: Field<'_>) -> Option<Value> {
    let logger = Extension::of(field);
    if logger.is("StderrAccessLog", "stderr") {
        field.differs(Telemetry, "the log is written to standard output");
    } else if !logger.is("StdoutAccessLog", "stdout")
        && !logger.is("FileAccessLog", "file")
        && !logger.is("FileAccessLog", "file_access_log")
    {
        field.dropped(
            Telemetry,
            "logs are written only to files and standard output; ship them from there",
        );
        return None;
    }
    let path = logger.config.and_then(|it| it.get("path"));
    let mut file = path.and_then(Field::text).filter(|it| *it != "/dev/stdout");
    if file == Some("/dev/null") {
        field.same();
        return None;
    }
    if let Some(path) = path.filter(|_| file.is_some_and(|it| !parses::<LogPath>(it))) {
        path.dropped(
            Telemetry,
            "a log's path is absolute and ends in .log, so standard output is used",
        );
        file = None;
    }
    let mut log = logger
        .config
        .and_then(layout)
        .unwrap_or_else(|| json!({ "format": "envoy" }));
    log["path"] = json!(file);
    if let Some(filter) = field.get("filter") {
        match conditions(filter) {
            Some(when) => log["when"] = json!(when),
            None => filter.dropped(
                Telemetry,
                "this condition is not supported, so everything is logged",
            ),
        }
    }
    Some(compact(log))
}

/// The `format` or `fields` of a log.
fn layout(config: Field<'_>) -> Option<Value> {
    let format = config.get("log_format").unwrap_or(config);
    format.drop_each(
        &[
            "omit_empty_values",
            "content_type",
            "formatters",
            "json_format_options",
        ],
        Telemetry,
        "not supported; an absent value is `-` in text and null in JSON",
    );
    if let Some(fields) = format
        .get("json_format")
        .or_else(|| format.get("typed_json_format"))
    {
        let mut flat = Map::new();
        flatten(fields, "", &mut flat);
        return (!flat.is_empty()).then(|| json!({ "fields": flat }));
    }
    let source = format.get("text_format_source");
    let text = source.and_then(|it| it.get("inline_string"));
    let text = text
        .or_else(|| format.get("text_format"))
        .or_else(|| format.get("format"));
    let line = text
        .and_then(supported_operators)
        .filter(|it| parses::<LogFormat>(it));
    if line.is_none() {
        source
            .or(text)?
            .dropped(Telemetry, "Envoy's default format is used instead");
    }
    Some(json!({ "format": line? }))
}

/// Collects the fields of a JSON format. Skein's objects cannot be nested, so names are joined.
fn flatten(fields: Field<'_>, prefix: &str, flat: &mut Map<String, Value>) {
    for (name, field) in fields.entries() {
        let name = format!("{prefix}{name}");
        if field.is_map() {
            field.differs(
                Telemetry,
                "objects cannot be nested, so the names are joined by dots",
            );
            flatten(field, &format!("{name}."), flat);
        } else if field.is_list() {
            field.dropped(Telemetry, "a field cannot be a list");
        } else if let Some(text) =
            supported_operators(field).filter(|it| it != "-" && parses::<Template>(it))
        {
            flat.insert(name, json!(text));
        }
    }
}

/// Returns a format with `-` in place of each operator that Skein lacks.
fn supported_operators(field: Field<'_>) -> Option<String> {
    let mut rest = field.text()?.trim_end_matches(['\n', '\r']);
    let (mut kept, mut missing) = (String::new(), Vec::new());
    while let Some(start) = rest.find('%') {
        let (literal, tail) = rest.split_at(start);
        let (operator, tail) = tail.split_at(operator_length(tail));
        kept.push_str(literal);
        if parses::<Template>(operator) {
            kept.push_str(operator);
        } else {
            kept.push('-');
            missing.push(operator);
        }
        rest = tail;
    }
    if !missing.is_empty() {
        field.differs(
            Telemetry,
            &format!("{} cannot be logged", missing.join(", ").escape_debug()),
        );
    }
    Some((kept + rest).replace('\n', " "))
}

/// The length of the operator at the start of `text`. Its argument may contain `%`.
fn operator_length(text: &str) -> usize {
    let mut in_argument = false;
    for (position, byte) in text.bytes().enumerate().skip(1) {
        match byte {
            b'(' | b')' => in_argument = byte == b'(',
            b'%' if !in_argument => return position + 1,
            _ => {}
        }
    }
    text.len()
}

/// Converts an `AccessLogFilter` to conditions of which one must hold.
fn conditions(filter: Field<'_>) -> Option<Vec<Map<String, Value>>> {
    if let Some(any) = filter.get("or_filter") {
        let each: Option<Vec<_>> = any.list("filters").into_iter().map(conditions).collect();
        return Some(each?.concat()).filter(|it| !it.is_empty());
    }
    let mut all = Map::new();
    for part in filter
        .get("and_filter")
        .map_or_else(|| vec![filter], |it| it.list("filters"))
    {
        let (name, value) = condition(part)?;
        if all.insert(name.to_owned(), value).is_some() {
            return None;
        }
    }
    (!all.is_empty()).then(|| vec![all])
}

fn condition(filter: Field<'_>) -> Option<(&'static str, Value)> {
    if let Some(status) = filter.at("status_code_filter.comparison") {
        let (operator, code) = comparison(status)?;
        let statuses = match operator.as_str() {
            _ if !(200..600).contains(&code) => return None,
            "EQ" => code.to_string(),
            "GE" => format!("{code}-599"),
            "LE" => format!("200-{code}"),
            _ => return None,
        };
        return Some(("statuses", json!([statuses])));
    }
    if let Some(duration) = filter.at("duration_filter.comparison") {
        let (_, millis) = comparison(duration).filter(|(operator, _)| operator == "GE")?;
        return Some((
            "min_duration",
            json!(value::duration(std::time::Duration::from_millis(millis))),
        ));
    }
    if let Some(sampled) = filter.get("runtime_filter") {
        sampled.same_all(&["runtime_key", "use_independent_randomness"]);
        let fraction = sampled.get("percent_sampled")?;
        let divisor = match fraction.keyword_of("denominator").as_deref() {
            Some("MILLION") => 10_000.0,
            Some("TEN_THOUSAND") => 100.0,
            _ => 1.0,
        };
        let percent = fraction.number_of("numerator")? as f64 / divisor;
        return Some(("sample_percent", json!(percent.min(100.0))));
    }
    let flags = filter
        .list("response_flag_filter.flags")
        .into_iter()
        .filter_map(Field::text);
    let flags: Vec<_> = flags.collect();
    (!flags.is_empty() && flags.iter().all(|it| parses::<FlagCode>(it)))
        .then(|| ("flags", json!(flags)))
}

/// The operator and the value of a `ComparisonFilter`.
fn comparison(comparison: Field<'_>) -> Option<(String, u64)> {
    let value = comparison.get("value")?;
    value.same_all(&["runtime_key"]);
    let operator = comparison
        .keyword_of("op")
        .unwrap_or_else(|| "EQ".to_owned());
    Some((operator, value.number_of("default_value").unwrap_or(0)))
}
