//! Rewrites the URLs and cookie scopes in a response from the upstream's view to the client's.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use http::header::{CONTENT_LOCATION, LOCATION, REFRESH, SET_COOKIE};
use http::{HeaderName, HeaderValue};
use http_head::HeaderList;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::validation::Validator;
use crate::value::host::split_host;
use crate::value::http::{HeaderText, HostPort, PathText};

/// The maximum length of `hosts`, `paths` and `urls`. A URL is compared with every entry.
const ENTRIES_MAX: usize = 32;

/// Returns the new value of a header, or `None` to keep it.
type Edit = fn(&ResponseRewrite, &str, &Origins<'_>) -> Option<String>;

static EDITS: [(HeaderName, Edit); 4] = [
    (LOCATION, ResponseRewrite::url),
    (CONTENT_LOCATION, ResponseRewrite::url),
    (REFRESH, ResponseRewrite::refresh),
    (SET_COOKIE, ResponseRewrite::cookie),
];

/// Rewrites the URLs in `Location`, `Content-Location` and `Refresh` that point to the upstream, and
/// the `Path` and `Domain` in `Set-Cookie`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ResponseRewriteSpec {
    /// Other host names that the upstream uses in its own URLs, besides the forwarded host and the
    /// endpoint's address and hostname. Each may have a port.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<HostPort>,
    /// Maps the upstream's path prefixes to the client's, in addition to the reverse of the
    /// `path_prefix` rewrite. The longest prefix that matches is replaced.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, PathText>")]
    pub paths: BTreeMap<PathText, PathText>,
    /// Rewrites only the URLs that start with one of these texts, as nginx's `proxy_redirect` does.
    /// The longest is replaced, and a result that is a path gets the client's scheme and host.
    /// Cookies then change only as `hosts` and `paths` specify.
    ///
    /// Default: every URL that points to the upstream is rewritten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub urls: Option<BTreeMap<String, HeaderText>>,
}

impl ResponseRewriteSpec {
    pub(super) fn validate(&self, at: Validator<'_>) {
        let Self { hosts, paths, urls } = self;
        if let Some(urls) = urls {
            let at = at.field("urls");
            at.max_entries(urls.len(), ENTRIES_MAX, "remove some");
            at.reject_if(
                urls.iter().any(|(from, to)| from.is_empty() || to.as_str().is_empty()),
                "an entry is empty; write the starts of two URLs, such as \"http://app:3000/\": /app/",
            );
        }
        at.field("hosts")
            .max_entries(hosts.len(), ENTRIES_MAX, "remove some");
        at.field("paths")
            .max_entries(paths.len(), ENTRIES_MAX, "remove some");
    }

    /// `reversed` is the upstream's prefix and the client's, if the request's prefix is rewritten.
    pub(super) fn compile(&self, reversed: Option<(&str, &str)>) -> ResponseRewrite {
        let Self { hosts, paths, urls } = self;
        let trim = |prefix: &str| prefix.trim_end_matches('/').into();
        let listed = paths.iter().map(|(from, to)| (from.as_str(), to.as_str()));
        let prefixes = reversed
            .filter(|_| urls.is_none())
            .into_iter()
            .chain(listed);
        ResponseRewrite {
            urls: urls.clone(),
            hosts: hosts.iter().map(|host| host.as_str().into()).collect(),
            prefixes: prefixes.map(|(from, to)| (trim(from), trim(to))).collect(),
        }
    }
}

/// How the client and the upstream were addressed. Each host may have a port.
#[derive(Debug, Clone, Copy)]
pub struct Origins<'a> {
    /// `http` or `https`.
    pub client_scheme: &'a str,
    /// The host that the client asked for.
    pub client_host: &'a str,
    /// Whether the upstream connection uses TLS.
    pub is_upstream_tls: bool,
    /// The forwarded host, and the endpoint's address and hostname.
    pub upstream_hosts: &'a [&'a str],
}

/// The compiled form of `rewrite.response`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResponseRewrite {
    urls: Option<BTreeMap<String, HeaderText>>,
    hosts: Box<[Box<str>]>,
    /// The client's prefix for each of the upstream's, both without a trailing slash.
    prefixes: BTreeMap<Box<str>, Box<str>>,
}

impl ResponseRewrite {
    /// With `urls`, only what the config lists is changed.
    pub(crate) fn reverses_prefix(&self) -> bool {
        self.urls.is_none()
    }

    /// Whether a response has any header that may need rewriting.
    pub fn applies_to(headers: &HeaderList) -> bool {
        EDITS.iter().any(|(name, _)| headers.contains_key(name))
    }

    /// Rewrites the headers of a response.
    pub fn apply(&self, headers: &mut HeaderList, origins: &Origins<'_>) {
        for (name, edit) in &EDITS {
            let edited = headers.get_all(name).map(|value| {
                // Reading the value as Latin-1 preserves its bytes, whatever their encoding.
                let text: String = value.as_bytes().iter().copied().map(char::from).collect();
                let edited = edit(self, &text, origins).and_then(|it| from_latin1(&it));
                edited.unwrap_or_else(|| value.to_http())
            });
            let edited: Vec<_> = edited.collect();
            headers.remove(name);
            edited.iter().for_each(|value| headers.append(name, value));
        }
    }

    /// A reference with a relative path is kept, because the client resolves it correctly.
    fn url(&self, url: &str, origins: &Origins<'_>) -> Option<String> {
        if let Some(urls) = &self.urls {
            let mut urls = urls.iter().rev();
            let (to, rest) =
                urls.find_map(|(from, to)| Some((to.as_str(), url.strip_prefix(&**from)?)))?;
            return Some(match to.starts_with('/') {
                true => format!(
                    "{}://{}{to}{rest}",
                    origins.client_scheme, origins.client_host
                ),
                false => format!("{to}{rest}"),
            });
        }
        if url.starts_with('/') && !url.starts_with("//") {
            return self.path(url);
        }
        let (scheme, rest) = url.split_once("//")?;
        let is_https = match &*scheme.to_ascii_lowercase() {
            "https:" => true,
            "http:" => false,
            "" => origins.is_upstream_tls,
            _ => return None,
        };
        let (authority, rest) = split_before(rest, &['/', '?', '#']);
        if !self.is_upstream(authority, if is_https { 443 } else { 80 }, origins) {
            return None;
        }
        let path = self.path(&format!("/{}", rest.strip_prefix('/').unwrap_or(rest)));
        let path = path.as_deref().unwrap_or(rest);
        // Sending a client back to HTTP when the upstream demands HTTPS would cause a loop.
        if is_https && !origins.is_upstream_tls && origins.client_scheme == "http" {
            let (host, _) = split_host(origins.client_host).ok()?;
            return Some(format!("https://{host}{path}"));
        }
        Some(format!(
            "{}://{}{path}",
            origins.client_scheme, origins.client_host
        ))
    }

    /// Servers combine names and ports: nginx adds its own port to the forwarded host. Any other
    /// port belongs to another service.
    fn is_upstream(&self, authority: &str, default_port: u16, origins: &Origins<'_>) -> bool {
        let Ok((name, port)) = split_host(authority) else {
            return false;
        };
        let known = || {
            self.upstream_hosts(origins)
                .filter_map(|host| split_host(host).ok())
        };
        known().any(|(known, _)| known == name)
            && (port.is_none_or(|port| port == default_port)
                || known().any(|(_, known)| known == port))
    }

    fn upstream_hosts<'a>(&'a self, origins: &Origins<'a>) -> impl Iterator<Item = &'a str> {
        let listed = self.hosts.iter().map(|host| &**host);
        let implied = origins.upstream_hosts.iter().copied();
        listed.chain(implied.filter(|_| self.urls.is_none()))
    }

    /// Replaces the prefix of an absolute path, which a query or a fragment may follow.
    fn path(&self, path: &str) -> Option<String> {
        // Of the prefixes that match, the longest sorts last.
        self.prefixes.iter().rev().find_map(|(from, to)| {
            let rest = strip_segments(path, from)?;
            Some(match &**to {
                // Browsers would read a host after `//` or `/\`, and they ignore tabs.
                "" => format!("/{}", rest.trim_start_matches(['/', '\\', '\t'])),
                to => format!("{to}{rest}"),
            })
        })
    }

    /// The value is like `5; url='/next'`, where `url=` and the quotes are optional.
    fn refresh(&self, value: &str, origins: &Origins<'_>) -> Option<String> {
        let mut rest =
            value.trim_start_matches(|c: char| c.is_ascii_digit() || ".;, \t".contains(c));
        if let Some((name, url)) = rest.split_once('=')
            && name.trim_ascii().eq_ignore_ascii_case("url")
        {
            rest = url.trim_ascii_start();
        }
        let (url, after) = match rest.chars().next()? {
            quote @ ('"' | '\'') => split_before(&rest[1..], &[quote]),
            _ => (rest, ""),
        };
        let before = &value[..value.len() - url.len() - after.len()];
        // Dots that directly precede the URL are part of a relative path.
        let url = self.url(url, origins).filter(|_| !before.ends_with('.'))?;
        Some(format!("{before}{url}{after}"))
    }

    fn cookie(&self, value: &str, origins: &Origins<'_>) -> Option<String> {
        let (pair, attributes) = value.split_once(';')?;
        // Browsers accept such a cookie only with `Path=/`.
        if pair.to_ascii_lowercase().starts_with("__host-") {
            return None;
        }
        let mut parts = vec![pair.to_owned()];
        for attribute in attributes.split(';') {
            let (name, value) = attribute.split_once('=').unwrap_or((attribute, ""));
            let (key, value) = (name.trim_ascii().to_ascii_lowercase(), value.trim_ascii());
            if key == "path"
                && let Some(path) = self.cookie_path(value)
            {
                parts.push(format!("{name}={path}"));
            } else if key != "domain" || !self.is_internal_domain(value, origins) {
                parts.push(attribute.to_owned());
            }
        }
        Some(parts.join(";"))
    }

    fn cookie_path(&self, path: &str) -> Option<String> {
        if !path.starts_with('/') {
            return None;
        }
        // A cookie for all of a prefix gets no trailing slash, which would exclude `/prefix` itself.
        let scope = path.trim_end_matches('/');
        if self.prefixes.contains_key(scope) {
            return self.path(scope);
        }
        self.path(path).or_else(|| {
            let mut prefixes = self.prefixes.keys();
            let covered = prefixes.find(|prefix| strip_segments(prefix, scope).is_some())?;
            self.path(covered).filter(|_| path != "/")
        })
    }

    /// Whether a cookie's domain covers the upstream but not the client's host (RFC 6265, 5.1.3).
    /// Without the attribute, the cookie belongs to the client's host.
    fn is_internal_domain(&self, domain: &str, origins: &Origins<'_>) -> bool {
        let domain = domain.trim_start_matches('.').to_ascii_lowercase();
        let covers = |host: &str| {
            split_host(host).is_ok_and(|(name, _)| {
                let rest = name.strip_suffix(&*domain);
                rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
            })
        };
        !covers(origins.client_host) && self.upstream_hosts(origins).any(covers)
    }
}

/// What follows `prefix`, if that consists of whole segments of `path`.
fn strip_segments<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(prefix)?;
    (rest.is_empty() || rest.starts_with(['/', '?', '#'])).then_some(rest)
}

fn split_before<'a>(text: &'a str, delimiters: &[char]) -> (&'a str, &'a str) {
    text.split_at(text.find(delimiters).unwrap_or(text.len()))
}

fn from_latin1(text: &str) -> Option<HeaderValue> {
    let bytes: Result<Vec<u8>, _> = text.chars().map(u8::try_from).collect();
    HeaderValue::try_from(bytes.ok()?).ok()
}

/// The fuzz target: no header value causes a panic, and a path never becomes a URL of another site.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(bytes: &[u8]) {
    let Ok(value) = HeaderValue::from_bytes(bytes) else {
        return;
    };
    let rewrite = ResponseRewrite {
        urls: None,
        hosts: Box::default(),
        prefixes: [("/a".into(), "".into())].into(),
    };
    let origins = Origins {
        client_scheme: "https",
        client_host: "shop.test",
        is_upstream_tls: false,
        upstream_hosts: &["a:1"],
    };
    let mut headers: HeaderList = EDITS
        .iter()
        .map(|(name, _)| (name.clone(), value.clone()))
        .collect();
    rewrite.apply(&mut headers, &origins);
    let location = headers.get(LOCATION).expect("a rewrite keeps the header");
    let url = location.as_bytes();
    let is_path = url.starts_with(b"/") && !matches!(url.get(1), Some(b'/' | b'\\' | b'\t'));
    let is_own = matches!(
        url.strip_prefix(b"https://shop.test"),
        Some([] | [b'/' | b'?' | b'#', ..])
    );
    assert!(url == bytes || is_path || is_own, "{headers:?}");
}
