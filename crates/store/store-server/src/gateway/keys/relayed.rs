//! Reads as a node sees them when it relays them, so that it can keep their responses, and a server
//! can tell whether a client's tag is current.

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use store_mvcc::{Caller, Image};
use tonic::body::Body;

use super::cache::{Cache, JSON, Selection};
use super::read::{REVISION, STALE, tagged};
use super::request::{Action, KeyQuery, KeyRequest};
use super::tag::Tags;
use crate::gateway::error::full_response;

/// A valid GET. Its key is UTF-8.
#[derive(Debug)]
pub struct KeyRead {
    /// What it reads.
    pub target: KeyTarget,
    /// Its parameters.
    pub query: KeyQuery,
    known: Option<Tags>,
}

/// What determines the body of a response, apart from the store.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyTarget {
    /// The key, or a prefix that ends in `/`.
    pub key: String,
    /// The parameter `values`, if it is given.
    pub values: Option<String>,
}

impl KeyRead {
    /// `None` for any other request.
    pub fn parse(head: &Parts) -> Option<Self> {
        let request = KeyRequest::parse(head).ok()?;
        let (&Method::GET, Action::Read { query, known }) = (&head.method, request.action) else {
            return None;
        };
        let mut parameters = head.uri.query().unwrap_or_default().split('&');
        let target = KeyTarget {
            key: String::from_utf8(request.key.into()).ok()?,
            values: parameters.find_map(|it| it.strip_prefix("values=").map(str::to_owned)),
        };
        Some(Self {
            target,
            query,
            known,
        })
    }

    /// Whether `If-None-Match` matches `tag`.
    pub fn knows(&self, tag: &HeaderValue) -> bool {
        self.known.as_ref().is_some_and(|it| it.matches(tag))
    }

    /// The tag in `If-None-Match`, if that has exactly one.
    pub fn known_tag(&self) -> Option<&str> {
        match &self.known {
            Some(Tags::Listed(tags)) if tags.len() == 1 => Some(&tags[0]),
            _ => None,
        }
    }

    /// What a server with this document would respond.
    pub fn respond(&self, tag: HeaderValue, document: Bytes, is_stale: bool) -> Response<Body> {
        let response = (!self.knows(&tag)).then(|| full_response(StatusCode::OK, JSON, document));
        super::finish(&Method::GET, tagged(response, tag, is_stale))
    }

    /// The store's revision in a server's response. Servers of 0.6 send none.
    pub fn revision(response: &Response<Body>) -> Option<i64> {
        response
            .headers()
            .get(REVISION)?
            .to_str()
            .ok()?
            .parse()
            .ok()
    }

    /// Whether a response was made without a quorum.
    pub fn is_stale(response: &Response<Body>) -> bool {
        response.headers().contains_key(STALE)
    }
}

impl KeyTarget {
    /// The tag that `caller` would get from `image`, or `None` for an error. It may block.
    pub fn tag(&self, image: &Image, caller: &Caller) -> Option<HeaderValue> {
        let key = Bytes::from(self.key.clone());
        let query = self.values.as_ref().map(|it| format!("values={it}"));
        let encoding = KeyQuery::parse(query.as_deref()).ok()?.encoding;
        let (entry, mut latest) = (Cache::default().entry(Selection { key, encoding }), None);
        image.auth().check_read(caller, &entry.range).ok()?;
        let rendering = entry.render(entry.refresh(&mut latest, image, 0).ok()?);
        Some(rendering.ok()?.tag.clone())
    }
}
