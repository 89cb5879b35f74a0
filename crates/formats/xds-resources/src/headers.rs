//! Header mutations, and the removal of headers that imitate others.

use std::collections::BTreeSet;

use proxy_config::compiled::{HeaderChange, HeaderChanges};
use serde_json::{Value, json};

use crate::context::{Context, Place, Refusal};
use crate::json::flag;

/// The most separators in a name whose lookalikes are listed. Each one doubles their number.
const SEPARATORS_MAX: usize = 8;

/// Envoy has no `%VIRTUAL_HOST_NAME%`. This variable reads the name from [`host_metadata`].
pub(crate) const HOST_NAME_VARIABLE: &str = "METADATA(VIRTUAL_HOST:skein:name)";

/// The `metadata` of a virtual host.
pub(crate) fn host_metadata(name: &str) -> Value {
    json!({"filter_metadata": {"skein": {"name": name}}})
}

/// The fields that route configurations, virtual hosts, routes and weighted clusters share.
pub(crate) fn mutations(changes: &HeaderChanges) -> Result<Value, Refusal> {
    let HeaderChanges {
        request,
        response,
        response_on_success,
    } = changes;
    if !response_on_success.is_empty() {
        let reason = "Envoy's header mutations cannot depend on the status; use `response`";
        return Err(Refusal::new("headers", reason));
    }
    if changes.secrets().next().is_some() {
        return Err(secret_refusal());
    }
    let mut removed = removals(request);
    for change in request {
        if matches!(change, HeaderChange::Add(..)) && change.name() == "x-forwarded-for" {
            let reason = "Envoy cannot replace only the peer in x-forwarded-for; use `set`";
            return Err(Refusal::new("headers", reason));
        }
        if matches!(change, HeaderChange::Remove(_) | HeaderChange::Set(..)) {
            removed.extend(lookalikes(change.name().as_str())?);
        }
    }
    Ok(json!({
        "request_headers_to_remove": removed,
        "request_headers_to_add": request.iter().filter_map(addition).collect::<Value>(),
        "response_headers_to_remove": removals(response),
        "response_headers_to_add": response.iter().filter_map(addition).collect::<Value>(),
    }))
}

/// Envoy takes a header's value only as plain config, which its admin port shows.
pub(crate) fn secret_refusal() -> Refusal {
    Refusal::new(
        "headers",
        "the values of Secrets are not sent to xDS clients",
    )
}

/// The mutations of two levels as those of one, where all removals come before all additions.
pub(crate) fn combined(first: &HeaderChanges, then: &HeaderChanges) -> HeaderChanges {
    let combine = |first: &[HeaderChange], then: &[HeaderChange]| {
        let removed = removals(then);
        let kept = first
            .iter()
            .filter(|it| !removed.contains(it.name().as_str()));
        kept.chain(then).cloned().collect()
    };
    HeaderChanges {
        request: combine(&first.request, &then.request),
        response: combine(&first.response, &then.response),
        response_on_success: combine(&first.response_on_success, &then.response_on_success),
    }
}

/// Whether both edit the same header, so that their order matters.
pub(crate) fn overlap(one: &HeaderChanges, other: &HeaderChanges) -> bool {
    let share = |one: &[HeaderChange], other: &[HeaderChange]| {
        one.iter()
            .any(|own| other.iter().any(|it| it.name() == own.name()))
    };
    share(&one.request, &other.request) || share(&one.response, &other.response)
}

/// Reports values that read a request header which one of `levels` edits.
pub(crate) fn report_edited_sources(levels: &[&HeaderChanges], at: &Place, cx: &mut Context<'_>) {
    let requests = || levels.iter().flat_map(|level| &*level.request);
    let responses = levels.iter().flat_map(|level| &*level.response);
    let reads_edited = |change: &HeaderChange| {
        let mut others = requests().filter(|other| !std::ptr::eq(*other, change));
        others.any(|other| reads(change, other.name().as_str()))
    };
    if requests().chain(responses).any(reads_edited) {
        let consequence = "a value reads a request header that is also edited; in Envoy, \
                           `%REQ()%` may see the result of that edit";
        cx.differs(at.field("headers"), consequence);
    }
}

/// The other spellings of `name` with `-` and `_`, which CGI-style servers cannot tell from it.
pub(crate) fn lookalikes(name: &str) -> Result<Vec<String>, Refusal> {
    if name.matches(['-', '_']).count() > SEPARATORS_MAX {
        let reason = format!("`{name}` has too many spellings with `_` for Envoy to remove");
        return Err(Refusal::new("headers", reason));
    }
    let mut words = name.split(['-', '_']);
    let mut spellings = vec![words.next().unwrap_or_default().to_owned()];
    for word in words {
        let both = |start: &String| [format!("{start}-{word}"), format!("{start}_{word}")];
        spellings = spellings.iter().flat_map(both).collect();
    }
    spellings.retain(|spelling| spelling != name);
    Ok(spellings)
}

/// A `HeaderValue` with literal text.
pub(crate) fn literal(name: &str, value: &str) -> Value {
    json!({"key": name, "value": value.replace('%', "%%")})
}

fn removals(changes: &[HeaderChange]) -> BTreeSet<String> {
    let is_removed = |change: &&HeaderChange| match change {
        HeaderChange::Remove(_) => true,
        // Envoy skips a value that expands to nothing, which would keep the client's own.
        HeaderChange::Set(name, value) => {
            value.to_string().contains('%') && !reads(change, name.as_str())
        }
        HeaderChange::Add(..) | HeaderChange::AddIfAbsent(..) => false,
    };
    let removed = changes.iter().filter(is_removed);
    removed.map(|change| change.name().to_string()).collect()
}

fn addition(change: &HeaderChange) -> Option<Value> {
    let action = match change {
        HeaderChange::Remove(_) => return None,
        HeaderChange::Set(..) => "OVERWRITE_IF_EXISTS_OR_ADD",
        HeaderChange::Add(..) => "APPEND_IF_EXISTS_OR_ADD",
        HeaderChange::AddIfAbsent(..) => "ADD_IF_ABSENT",
    };
    let value = template(change)?;
    // Every second part is a variable.
    let parts = value
        .split('%')
        .enumerate()
        .map(|(index, part)| match part {
            "VIRTUAL_HOST_NAME" if index % 2 == 1 => HOST_NAME_VARIABLE,
            _ => part,
        });
    let value = parts.collect::<Vec<_>>().join("%");
    Some(json!({
        "header": {"key": change.name().as_str(), "value": value},
        "append_action": action,
        "keep_empty_value": flag(value.is_empty()),
    }))
}

fn template(change: &HeaderChange) -> Option<String> {
    match change {
        HeaderChange::Remove(_) => None,
        HeaderChange::Set(_, value)
        | HeaderChange::Add(_, value)
        | HeaderChange::AddIfAbsent(_, value) => Some(value.to_string()),
    }
}

fn reads(change: &HeaderChange, header: &str) -> bool {
    let text = template(change).unwrap_or_default().to_ascii_lowercase();
    text.contains(&format!("%req({header})%"))
}
