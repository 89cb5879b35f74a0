//! A sampled request as one listener would see it. A test of it may have an unknown result.

use http::{HeaderValue, Method};
use http_head::{HeaderList, Token, Value};
use proxy_config::compiled::{ForwardingPolicy, is_forwarded_header};
use proxy_config::filter::credentials::Source;
use proxy_config::{Conditions, HeaderCondition, PathCondition, RequestView};
use proxy_filters::predict::{Notes, SampledRequest, any};

use crate::http::request::forwarded::X_FORWARDED_FOR;
use crate::protocol::message::RequestHead;
use crate::sample::redacted::{Field, SCHEMES};
use crate::sample::shape::{Request, Shape};

/// The head that routing gets, as far as the sample has it. It has no query.
pub(super) fn rebuild_head(
    shape: &Shape,
    request: &Request,
    policy: ForwardingPolicy<'_>,
    is_transparent: bool,
) -> RequestHead {
    let target = match request.method {
        Method::CONNECT => &request.host,
        _ => &request.path,
    };
    let mut head = RequestHead {
        method: request.method.clone(),
        version: request.version,
        target: target.clone(),
        ..RequestHead::default()
    };
    let (peer, headers) = (shape.ends.peer, &mut head.headers);
    let is_trusted = policy.trusts(peer);
    let kept = request.headers.iter().filter(|(name, value)| {
        !(policy.removes(name.as_str(), is_trusted) || value.is_empty() && name == X_FORWARDED_FOR)
    });
    kept.for_each(|(name, value)| headers.append(name, value));
    let lists = headers.get_all(Token::XForwardedFor);
    let named = policy.client(lists.map(Value::as_bytes));
    let was_too_long = request.redacted.has(Field::Header(X_FORWARDED_FOR)) != Some(false)
        && request
            .headers
            .iter()
            .all(|(name, _)| name != X_FORWARDED_FOR);
    head.origin.client = match is_trusted {
        true if was_too_long || !request.was_trusted => None,
        true => named.or(Some(peer)),
        false => Some(peer),
    };
    if policy.appends_peer
        && let Ok(peer) = HeaderValue::try_from(peer.to_string())
    {
        headers.append(Token::XForwardedFor, peer);
    }
    if !((is_trusted || is_transparent) && headers.contains_key(Token::XForwardedProto)) {
        let scheme = if shape.tls.is_some() { "https" } else { "http" };
        headers.insert(Token::XForwardedProto, HeaderValue::from_static(scheme));
    }
    if let Ok(host) = HeaderValue::from_str(&request.host) {
        headers.insert(Token::Host, host);
    }
    head
}

pub(super) struct ReplayedRequest<'a> {
    pub(super) sampled: &'a Request,
    pub(super) headers: &'a HeaderList,
    /// It has no client if the listener trusts forwarded headers that were not sampled.
    pub(super) view: RequestView<'a>,
    pub(super) removes_forwarded_headers: bool,
}

impl ReplayedRequest<'_> {
    /// Whether `view` has everything that these conditions read.
    pub(super) fn is_complete_for(&self, conditions: &Conditions) -> bool {
        conditions.query.is_empty()
            && conditions
                .parts
                .iter()
                .all(|it| matches!(&*it.name, ":method" | ":host"))
            && conditions
                .headers
                .iter()
                .all(|it| self.has_header(&it.name))
            && self.has_path_for(&conditions.path)
            && self.is_from(conditions).is_some()
    }

    /// Whether the request matches. The error names the input that would decide it.
    pub(super) fn matches(&self, conditions: &Conditions) -> Result<bool, String> {
        let has_path = self.has_path_for(&conditions.path);
        if has_path && !conditions.path.matches(self.view.path) {
            return Ok(false);
        }
        let known = Conditions {
            methods: conditions.methods.clone(),
            grpc: conditions.grpc,
            ..Conditions::default()
        };
        let headers = conditions.headers.iter();
        let headers = headers.map(|it| (self.meets(it), "header", &*it.name));
        let query = conditions.query.iter().map(|it| {
            let result = self
                .sampled
                .redacted
                .meets(Field::Query(&it.name), &it.value);
            (result, "query parameter", &*it.name)
        });
        // A sample keeps neither the target nor the headers as they were received.
        let parts = conditions.parts.iter().map(|it| {
            let is_known = matches!(&*it.name, ":method" | ":host")
                || (it.name == ":path" && !self.sampled.is_path_cut);
            let result = match is_known {
                true => Some(it.matches(&self.view)),
                false => self.sampled.redacted.meets_part(it),
            };
            (result, "the received", &*it.name)
        });
        let mut results = headers.chain(query).chain(parts).chain([
            (has_path.then_some(true), "the full", "path"),
            (self.is_from(conditions), "the client's", "address"),
        ]);
        if known.check(&self.view).is_err() || results.clone().any(|it| it.0 == Some(false)) {
            return Ok(false);
        }
        match results.find(|(result, ..)| result.is_none()) {
            Some((_, kind, name)) => Err(format!("{kind} {name}")),
            None => Ok(true),
        }
    }

    fn is_from(&self, conditions: &Conditions) -> Option<bool> {
        let ranges = conditions.client_ips.as_ref();
        ranges.map_or(Some(true), |it| Some(it.contains(self.view.client?)))
    }

    fn has_path_for(&self, condition: &PathCondition) -> bool {
        !self.sampled.is_path_cut
            || !matches!(
                condition,
                PathCondition::Regex(_) | PathCondition::Template(_)
            )
    }

    /// Whether `view` is right about this header's value, or about its absence.
    fn has_header(&self, name: &str) -> bool {
        if is_forwarded_header(name)
            && (self.view.client.is_none() || self.removes_forwarded_headers)
        {
            return self.removes_forwarded_headers;
        }
        self.view.headers.value(name).is_some()
            || self.sampled.redacted.has(Field::Header(name)) == Some(false)
    }

    fn meets(&self, condition: &HeaderCondition) -> Option<bool> {
        let name = &*condition.name;
        if self.has_header(name) {
            return Some(condition.matches(self.view.headers.value(name).as_deref()));
        }
        if self.view.client.is_none() && is_forwarded_header(name) {
            return None;
        }
        let is_met = self
            .sampled
            .redacted
            .meets(Field::Header(name), &condition.value)?;
        Some(is_met != condition.invert)
    }
}

impl SampledRequest for ReplayedRequest<'_> {
    fn method(&self) -> &Method {
        &self.sampled.method
    }

    fn host(&self) -> &str {
        &self.sampled.host
    }

    fn headers(&self) -> &HeaderList {
        self.headers
    }

    fn presents(&self, source: &Source) -> Option<bool> {
        let redacted = &self.sampled.redacted;
        match source {
            Source::Header { name, prefix }
                if name == "authorization" && SCHEMES.contains(&&**prefix) =>
            {
                redacted.has(Field::Scheme(prefix))
            }
            Source::Header { name, .. } => {
                let name = name.as_str();
                let spellings = [name, &name.replace('-', "_"), &name.replace('_', "-")];
                any(spellings.map(|name| redacted.has(Field::Header(name))))
            }
            Source::Query(name) => redacted.has(Field::Query(name)),
            Source::Cookie(name) => redacted.has(Field::Cookie(name)),
        }
    }

    fn satisfies(&self, conditions: &Conditions) -> Option<bool> {
        self.matches(conditions).ok()
    }

    fn notes(&self) -> Option<&Notes> {
        self.sampled.notes.as_deref()
    }
}
