//! The path of `$SKEIN_KEYS_URL`, which the node translates to the general path of the keys.
//!
//! The general path of a prefix that starts with `/` has an empty segment, which many clients remove.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use store_server::KEYS_PATH;
use tonic::codegen::http::Uri;

/// The path of the calling service's own keys.
pub(crate) const SERVICE_PATH: &str = "/v1/service";

/// All but `/` and the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Replaces [`SERVICE_PATH`] in `uri` with the general path of `prefix`. Any other URI stays.
pub(crate) fn translate(uri: &mut Uri, prefix: &str) {
    let key = match uri.path().strip_prefix(SERVICE_PATH) {
        Some("") => Some(""),
        rest => rest.and_then(|it| it.strip_prefix('/')),
    };
    let Some(key) = key else {
        return;
    };
    let query = uri.query().map(|it| format!("?{it}")).unwrap_or_default();
    let prefix = utf8_percent_encode(prefix, ESCAPED);
    let mut parts = uri.clone().into_parts();
    // Only a URI at the limit of 64 KiB fails, and a server refuses its untranslated path.
    if let Ok(path) = format!("{KEYS_PATH}{prefix}{key}{query}").parse() {
        parts.path_and_query = Some(path);
        *uri = Uri::from_parts(parts).expect("only the path has changed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(uri: &'static str, prefix: &str) -> String {
        let mut uri = Uri::from_static(uri);
        translate(&mut uri, prefix);
        uri.to_string()
    }

    #[test]
    fn the_services_path_becomes_its_prefix() {
        assert_eq!(translated("/v1/service/", "shop/"), "/v1/keys/shop/");
        assert_eq!(translated("/v1/service", "/a/"), "/v1/keys//a/");
        assert_eq!(
            translated("http://node/v1/service/db/a%20b?wait=30s", "100% ä?/"),
            "http://node/v1/keys/100%25%20%C3%A4%3F/db/a%20b?wait=30s"
        );
    }

    #[test]
    fn other_paths_stay() {
        for uri in ["/v1/services", "/v1/keys/v1/service/", "/v3/kv/range"] {
            assert_eq!(translated(uri, "shop/"), uri);
        }
    }
}
