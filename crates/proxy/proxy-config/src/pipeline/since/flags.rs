//! Finds newer response flags in log conditions. The schema does not list the flags.

use serde_json::Value as Json;

/// The first field of a stored resource that names the flag `LD`.
pub(super) fn new_in_0_6(value: &[u8]) -> Option<String> {
    let path = find(&serde_json::from_slice(value).ok()?)?;
    Some(path.trim_start_matches('.').to_owned())
}

fn find(json: &Json) -> Option<String> {
    let is_new = |flag: &Json| {
        flag.as_str()
            .is_some_and(|it| it.eq_ignore_ascii_case("LD"))
    };
    match json {
        Json::Object(fields) => fields.iter().find_map(|(name, value)| {
            let mut flags = value.as_array().into_iter().flatten();
            if name == "flags" && flags.any(is_new) {
                return Some(".flags".to_owned());
            }
            Some(format!(".{name}{}", find(value)?))
        }),
        Json::Array(items) => (items.iter().enumerate())
            .find_map(|(index, item)| Some(format!("[{index}]{}", find(item)?))),
        _ => None,
    }
}
