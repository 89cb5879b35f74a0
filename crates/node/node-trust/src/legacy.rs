//! Upgrades the files that older releases left in the data directory, as they are loaded.

use serde_json::Value;

/// Release 0.2 kept the only token of an unfinished founding in `token`.
pub(crate) fn upgrade_founding(mut founding: Value) -> Value {
    if let Some(fields) = founding.as_object_mut()
        && let Some(token) = fields.remove("token").filter(|token| !token.is_null())
    {
        fields.insert("tokens".to_owned(), Value::Array(vec![token]));
    }
    founding
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_founding_keeps_its_tokens_in_the_form_of_every_release() {
        for stored in [
            json!({ "ca": 1, "token": { "id": 7 } }),
            json!({ "ca": 1, "token": null, "tokens": [{ "id": 7 }] }),
            json!({ "ca": 1, "tokens": [{ "id": 7 }] }),
        ] {
            let expected = json!({ "ca": 1, "tokens": [{ "id": 7 }] });
            assert_eq!(upgrade_founding(stored), expected);
        }
    }
}
