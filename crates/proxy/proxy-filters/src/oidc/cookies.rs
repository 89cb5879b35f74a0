//! The cookies of one filter: the numbered parts of a session, and those of a login in progress.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use http::HeaderValue;
use http_head::{HeaderList, Token};

use super::sealed::{digest, random_text};
use crate::api::request::Request;
use crate::credentials::source::{cookie_value, cookies};

/// Browsers accept 4,096 bytes with the name and attributes.
const PART_BYTES_MAX: usize = 3900;
const PARTS_MAX: usize = 6;
/// Follows the last part, so that those of an earlier, longer session are ignored.
const END: &str = ".";
/// The longest sealed session.
pub(super) const SESSION_BYTES_MAX: usize = PARTS_MAX * PART_BYTES_MAX - END.len();
const BROWSER_ID_BYTES: usize = 43;
/// A further login from a long URL replaces the oldest target.
const TARGETS_MAX: usize = 2;

/// The names and attributes for one scheme.
pub(super) struct Cookies {
    prefix: String,
    parts: [String; PARTS_MAX],
    attributes: &'static str,
}

impl Cookies {
    pub(super) fn new(filter: &str, is_https: bool) -> Self {
        // `__Host-` keeps sibling domains from setting the cookies.
        let (host, attributes) = match is_https {
            true => ("__Host-", "Path=/; HttpOnly; SameSite=Lax; Secure"),
            false => ("", "Path=/; HttpOnly; SameSite=Lax"),
        };
        let prefix = format!("{host}skein-oidc-{}-", &digest(filter)[..8]);
        Self {
            parts: std::array::from_fn(|index| format!("{prefix}{index}")),
            prefix,
            attributes,
        }
    }

    pub(super) fn first_part(&self) -> &str {
        &self.parts[0]
    }

    /// The sealed session.
    pub(super) fn session(&self, request: &dyn Request) -> Option<Vec<u8>> {
        let mut sealed = Vec::new();
        for name in &self.parts {
            sealed.extend(cookies(request.headers()).find_map(|it| cookie_value(it, name))?);
            if sealed.ends_with(END.as_bytes()) {
                sealed.pop();
                return Some(sealed);
            }
        }
        None
    }

    pub(super) fn set_session(&self, sealed: &str, seconds: u64) -> Vec<HeaderValue> {
        let text = format!("{sealed}{END}");
        let parts = text.as_bytes().chunks(PART_BYTES_MAX).zip(&self.parts);
        parts
            .filter_map(|(part, name)| self.set(name, str::from_utf8(part).ok()?, seconds))
            .collect()
    }

    /// Tabs that open at the same moment each get an id, under a name of its own.
    pub(super) fn browser_ids<'a>(
        &'a self,
        request: &'a dyn Request,
    ) -> impl Iterator<Item = &'a str> {
        self.own(request).filter_map(|(name, id)| {
            (id.len() == BROWSER_ID_BYTES && name == self.browser_name(id)).then_some(id)
        })
    }

    /// Reuses an id, so that abandoned logins do not pile up cookies.
    pub(super) fn browser_id(&self, request: &dyn Request) -> String {
        self.browser_ids(request)
            .next()
            .map_or_else(random_text, str::to_owned)
    }

    pub(super) fn set_browser_id(&self, id: &str, seconds: u64) -> Option<HeaderValue> {
        self.set(&self.browser_name(id), id, seconds)
    }

    /// Keeps a path and query that are too long for the `state` parameter.
    pub(super) fn set_target(
        &self,
        request: &dyn Request,
        target: &str,
        seconds: u64,
    ) -> Vec<HeaderValue> {
        let (own, prefix) = (self.target_name(&digest(target)), self.target_name(""));
        let names = self.own(request).map(|(name, _)| name);
        let others = Vec::from_iter(names.filter(|it| it.starts_with(&prefix) && *it != own));
        // Browsers send the oldest cookie first.
        let oldest = others.into_iter().rev().skip(TARGETS_MAX - 1);
        let cleared = oldest.filter_map(|name| self.set(name, "", 0));
        cleared
            .chain(self.set(&own, &BASE64.encode(target), seconds))
            .collect()
    }

    /// The target whose digest is `id`.
    pub(super) fn target(&self, request: &dyn Request, id: &str) -> Option<String> {
        let name = self.target_name(id);
        let value = cookies(request.headers()).find_map(|it| cookie_value(it, &name))?;
        let target = String::from_utf8(BASE64.decode(value).ok()?).ok()?;
        (digest(&target) == id).then_some(target)
    }

    pub(super) fn clear_target(&self, id: &str) -> Option<HeaderValue> {
        self.set(&self.target_name(id), "", 0)
    }

    fn target_name(&self, id: &str) -> String {
        format!("{}target-{id:.8}", self.prefix)
    }

    pub(super) fn clear(&self, request: &dyn Request) -> Vec<HeaderValue> {
        self.own(request)
            .filter_map(|(name, _)| self.set(name, "", 0))
            .collect()
    }

    pub(super) fn are_in(&self, headers: &HeaderList) -> bool {
        cookies(headers).any(|it| it.starts_with(self.prefix.as_bytes()))
    }

    /// Keeps the filter's cookies from the upstream.
    pub(super) fn remove(&self, headers: &mut HeaderList) {
        let others = cookies(headers).filter(|it| !it.starts_with(self.prefix.as_bytes()));
        let others = others.collect::<Vec<_>>().join(&b"; "[..]);
        match HeaderValue::from_bytes(&others) {
            Ok(others) if !others.is_empty() => headers.insert(Token::Cookie, others),
            _ => drop(headers.remove(Token::Cookie)),
        };
    }

    fn own<'a>(&'a self, request: &'a dyn Request) -> impl Iterator<Item = (&'a str, &'a str)> {
        let all =
            cookies(request.headers()).filter_map(|it| str::from_utf8(it).ok()?.split_once('='));
        all.filter(|(name, _)| name.starts_with(&self.prefix))
    }

    fn browser_name(&self, id: &str) -> String {
        format!("{}login-{}", self.prefix, &digest(id)[..8])
    }

    fn set(&self, name: &str, value: &str, seconds: u64) -> Option<HeaderValue> {
        format!("{name}={value}; Max-Age={seconds}; {}", self.attributes)
            .into_bytes()
            .try_into()
            .ok()
    }
}
