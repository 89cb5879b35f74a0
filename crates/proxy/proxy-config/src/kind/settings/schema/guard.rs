//! Guards: the `type`, `const` and `enum` that a branch requires of a value and of its direct parts.
//!
//! The validator checks every field of every branch of a `oneOf`, even after one field has ruled the
//! branch out. In a recursive schema that takes exponential work, unless a guard comes first. A
//! guard is itself a schema, which accepts everything that its branch accepts.

use boon::{ErrorKind, ValidationError};
use serde_json::{Value as Json, json};

use super::draft::Draft;

/// False only if the validator is certain to reject `value` by this guard.
pub(super) fn admits(guard: &Json, value: &Json) -> bool {
    let may_equal = |other: &Json| match (value, other) {
        (Json::Number(a), Json::Number(b)) => a.as_f64() == b.as_f64(),
        (Json::Array(_), Json::Array(_)) | (Json::Object(_), Json::Object(_)) => true,
        _ => value == other,
    };
    let mut keywords = guard.as_object().into_iter().flatten();
    keywords.all(|(keyword, test)| match keyword.as_str() {
        "type" => has_type(value, test),
        "const" => may_equal(test),
        "enum" => test.as_array().is_none_or(|it| it.iter().any(may_equal)),
        "properties" => {
            let mut fields = value.as_object().into_iter().flatten();
            fields.all(|(name, field)| admits(&test[name], field))
        }
        _ => value.get(0).is_none_or(|first| admits(&test[0], first)),
    })
}

/// Whether `value` satisfies a `type` keyword.
pub(super) fn has_type(value: &Json, types: &Json) -> bool {
    match types {
        Json::Array(types) => types.iter().any(|it| has_type(value, it)),
        Json::String(name) => match value {
            Json::Null => name == "null",
            Json::Bool(_) => name == "boolean",
            Json::Number(_) if name == "integer" => {
                value.as_f64().is_none_or(|it| it.fract() == 0.0)
            }
            Json::Number(_) => name == "number",
            Json::String(_) => name == "string",
            Json::Array(_) => name == "array",
            Json::Object(_) => name == "object",
        },
        _ => true,
    }
}

/// Replaces `branch` by an equivalent schema that applies it only if `guard` holds, and otherwise
/// reports the guard's violations. The branch moves to [`inner_pointer`].
pub(super) fn wrap(branch: &mut Json, guard: &Json, draft: Draft) {
    *branch = if draft >= Draft::V7 {
        json!({"if": guard, "then": branch, "else": guard})
    } else {
        json!({"allOf": [guard, {"anyOf": [{"not": guard}, branch]}]})
    };
}

pub(super) fn inner_pointer(draft: Draft) -> &'static str {
    if draft >= Draft::V7 {
        "/then"
    } else {
        "/allOf/1/anyOf/1"
    }
}

/// Whether `error` only reports that the `not` of [`wrap`] found its guard to hold.
pub(super) fn is_artifact(error: &ValidationError<'_, '_>) -> bool {
    matches!(error.kind, ErrorKind::Not) && error.schema_url.ends_with("/allOf/1/anyOf/0")
}
