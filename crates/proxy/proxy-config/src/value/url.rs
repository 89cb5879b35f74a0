//! URLs of the services that the proxy calls itself.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use http::Uri;
use http::uri::{Authority, Scheme};

use super::{ValueError, text_form};
use crate::value::dns_name::is_name;

const URL_BYTES_MAX: usize = 4096;

/// An absolute `http` or `https` URL, without credentials or a fragment. It is displayed as it was
/// written.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HttpUrl {
    text: Box<str>,
    uri: Uri,
}

impl HttpUrl {
    /// The URL, which has a scheme and an authority. Its path is `/` if none was written.
    pub fn uri(&self) -> &Uri {
        &self.uri
    }

    /// Whether the scheme is `https`.
    pub fn is_https(&self) -> bool {
        self.uri.scheme() == Some(&Scheme::HTTPS)
    }
}

impl FromStr for HttpUrl {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        if text.len() > URL_BYTES_MAX {
            let error = format!("the URL is too long; use at most {URL_BYTES_MAX} bytes");
            return Err(ValueError(error));
        }
        let uri = parse(text).map_err(|problem| {
            // What precedes an `@` may be a password.
            ValueError(match text.contains('@') {
                true => format!("the URL {problem}"),
                false => format!("{text:?} {problem}"),
            })
        })?;
        let text = text.into();
        Ok(Self { text, uri })
    }
}

/// The error completes a sentence about the URL.
fn parse(text: &str) -> Result<Uri, &'static str> {
    let (scheme, rest) = text.split_once("://").unwrap_or_default();
    if !scheme.eq_ignore_ascii_case("http") && !scheme.eq_ignore_ascii_case("https") {
        return Err("is not an HTTP URL; start it with http:// or https://");
    }
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    if authority.contains('@') {
        return Err("contains credentials; remove the part before the host");
    }
    if text.contains('#') {
        return Err("has a fragment, which is never sent; remove `#` and what follows it");
    }
    check_authority(authority)?;
    let is_visible = text.bytes().all(|byte| byte.is_ascii_graphic());
    let uri = text.parse().ok().filter(|_| is_visible);
    uri.ok_or("has an invalid character in its path or query; percent-encode it")
}

fn check_authority(text: &str) -> Result<(), &'static str> {
    const BAD_HOST: &str =
        "has no valid host; use a DNS name, an IPv4 address, or an IPv6 address in brackets";
    let authority: Authority = text.parse().map_err(|_| BAD_HOST)?;
    let host = authority.host();
    let is_valid = match host.strip_prefix('[').and_then(|it| it.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => host.parse::<Ipv4Addr>().is_ok() || is_name(host),
    };
    let suffix = text.strip_prefix(host).filter(|_| is_valid);
    let suffix = suffix.ok_or(BAD_HOST)?;
    let is_port = |port: &str| {
        port.bytes().all(|byte| byte.is_ascii_digit()) && matches!(port.parse::<u16>(), Ok(1..))
    };
    if suffix.is_empty() || suffix.strip_prefix(':').is_some_and(is_port) {
        return Ok(());
    }
    Err("has an invalid port; use a number from 1 to 65535")
}

impl fmt::Display for HttpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

text_form!(
    HttpUrl,
    "An `http://` or `https://` URL, without credentials or a fragment.",
    "^[Hh][Tt][Tt][Pp][Ss]?://[^#]+$"
);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn accepts_http_and_https_urls() {
        for (text, is_https, path) in [
            ("http://127.0.0.1:4318", false, "/"),
            ("https://id.example.com/keys?tenant=a@b", true, "/keys"),
            ("HTTPS://ID.example.com./Keys", true, "/Keys"),
            ("http://[::1]:80/a%20b", false, "/a%20b"),
            ("http://auth_1?a", false, "/"),
        ] {
            let url: HttpUrl = text.parse().unwrap();
            assert_eq!(url.to_string(), text);
            assert_eq!((url.is_https(), url.uri().path()), (is_https, path));
        }
    }

    #[test]
    fn errors_name_the_problem_and_never_a_password() {
        let long = format!("http://a/{}", "a".repeat(URL_BYTES_MAX));
        for (bad, expected) in [
            ("", "start it with http://"),
            ("id.example.com/keys", "start it with http://"),
            ("ftp://ann:secret@a/", "start it with http://"),
            ("https://ann:secret@a/", "contains credentials"),
            ("https://ann:secret/1@a/", "invalid port"),
            ("https://a/#keys", "has a fragment"),
            ("http://", "no valid host"),
            ("http://:80", "no valid host"),
            ("http://10.0.0.300/", "no valid host"),
            ("http://::1/", "no valid host"),
            ("http://[a]/", "no valid host"),
            ("http://a:/", "invalid port"),
            ("http://a:0/", "invalid port"),
            ("http://a:+80/", "invalid port"),
            ("http://a:65536/", "invalid port"),
            ("http://a/b c", "percent-encode"),
            ("http://a/é", "percent-encode"),
            (&long, "too long"),
        ] {
            let error = bad.parse::<HttpUrl>().unwrap_err().to_string();
            assert!(error.contains(expected), "{bad}: {error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn a_valid_url_keeps_its_parts(
            scheme in "https?",
            host in "[a-z]{1,8}(\\.[a-z]{1,8}){0,2}",
            port in 1..=u16::MAX,
            target in "(/[a-zA-Z0-9._~-]{0,6}){1,3}(\\?[a-z=&]{1,8})?",
        ) {
            let url: HttpUrl = format!("{scheme}://{host}:{port}{target}").parse().unwrap();
            prop_assert_eq!(url.is_https(), scheme == "https");
            prop_assert_eq!(url.uri().host(), Some(&*host));
            prop_assert_eq!(url.uri().port_u16(), Some(port));
            prop_assert_eq!(url.uri().path_and_query().unwrap().as_str(), target);
        }

        #[test]
        fn whatever_is_accepted_has_a_plain_authority(
            text in "https?://[a1.:@\\[\\]/?#% é]{0,8}",
        ) {
            if let Ok(url) = text.parse::<HttpUrl>() {
                let authority = url.uri().authority().unwrap();
                prop_assert!(!authority.host().is_empty() && !authority.as_str().contains('@'));
                prop_assert_eq!(url.to_string().parse(), Ok(url));
            }
        }
    }
}
