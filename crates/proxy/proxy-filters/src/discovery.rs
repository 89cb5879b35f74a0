//! OpenID Connect Discovery 1.0, for `jwt` and `oidc`.

use proxy_config::HttpUrl;

/// Where an issuer publishes its discovery document (section 4).
pub(crate) fn document_url(issuer: &HttpUrl) -> String {
    let issuer = issuer.to_string();
    format!(
        "{}/.well-known/openid-configuration",
        issuer.trim_end_matches('/')
    )
}

/// Checks that a document belongs to `issuer` (section 4.3), and that no endpoint gives up TLS.
pub(crate) fn check<'a>(
    issuer: &HttpUrl,
    found_issuer: &str,
    endpoints: impl IntoIterator<Item = &'a String>,
) -> Result<(), String> {
    if found_issuer.trim_end_matches('/') != issuer.to_string().trim_end_matches('/') {
        let other = quoted(found_issuer);
        return Err(format!(
            "the provider's issuer is {other}; set `issuer` to that, and for a document that is \
             not below it, `discovery_url` (oidc) or `jwks.url` (jwt)"
        ));
    }
    let is_safe = |url: &str| {
        url.starts_with("https://") || (url.starts_with("http://") && !issuer.is_https())
    };
    match endpoints.into_iter().find(|url| !is_safe(url)) {
        Some(url) => Err(format!("the endpoint {} is not an https URL", quoted(url))),
        None => Ok(()),
    }
}

/// Untrusted text for a log.
pub(crate) fn quoted(text: &str) -> String {
    format!("{:?}", text.chars().take(400).collect::<String>())
}
