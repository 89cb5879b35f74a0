//! A sampled request or connection, as one filter of a chain would see it.

use std::net::IpAddr;
use std::time::SystemTime;

use http::{HeaderName, Method};
use http_head::HeaderList;
use proxy_config::Conditions;
use proxy_config::compiled::Route;
use proxy_config::filter::credentials::Source;
use proxy_config::filter::{FilterConfig, FilterKind};
use serde_json::Value;
use tls::PeerIdentity;

use super::notes::Notes;
use crate::facts::Facts;

/// What the sample has of a request. `None` is unknown.
pub trait SampledRequest {
    /// The method.
    fn method(&self) -> &Method;
    /// The host, including any port.
    fn host(&self) -> &str;
    /// The headers whose values are kept.
    fn headers(&self) -> &HeaderList;
    /// Whether it has a value in this place.
    fn presents(&self, source: &Source) -> Option<bool>;
    /// Whether it meets `conditions`, evaluated as for a route.
    fn satisfies(&self, conditions: &Conditions) -> Option<bool>;
    /// What its filters found out, if it had any.
    fn notes(&self) -> Option<&Notes>;
}

/// A sampled request or connection at the start of a chain.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    /// `None` for a connection.
    pub request: Option<&'a dyn SampledRequest>,
    /// The request's route.
    pub route: Option<&'a Route>,
    /// The client's address, if it is known.
    pub client: Option<IpAddr>,
    /// Whether the listener verifies client certificates, which are not sampled.
    pub verifies_clients: bool,
    /// The filter that verifies the credentials today, if the chain is a proposed one.
    pub verifier: Option<&'a FilterConfig>,
    /// The time at which faults are active or not.
    pub now: SystemTime,
}

/// The input after some filters. `None` is unknown, and `Some(None)` is absent.
pub(super) struct Seen<'a> {
    pub(super) input: Input<'a>,
    pub(super) earlier: &'a [&'a FilterConfig],
    pub(super) user: Option<Option<&'a str>>,
    pub(super) user_source: Option<&'a Source>,
    pub(super) token: Option<Option<&'a Notes>>,
}

impl<'a> Seen<'a> {
    /// The request, unless an earlier filter may have edited any part of it.
    pub(super) fn unedited(&self) -> Option<&'a dyn SampledRequest> {
        let mut kinds = self.earlier.iter().map(|it| &it.kind);
        let is_edited = kinds.any(|it| matches!(it, FilterKind::ExtAuthz(_) | FilterKind::Wasm(_)));
        self.input.request.filter(|_| !is_edited)
    }

    fn is_set_earlier(&self, header: &str) -> bool {
        self.earlier.iter().any(|it| it.kind.vouches_for(header))
    }
}

impl Facts for Seen<'_> {
    fn client(&self) -> Option<IpAddr> {
        self.input.client
    }

    fn host(&self) -> Option<&str> {
        Some(self.unedited()?.host())
    }

    fn route(&self) -> Option<&Route> {
        self.input.route
    }

    fn meets(&self, conditions: &Conditions) -> Option<bool> {
        let is_set = conditions
            .headers
            .iter()
            .any(|it| self.is_set_earlier(&it.name));
        self.unedited().filter(|_| !is_set)?.satisfies(conditions)
    }

    fn identity(&self) -> Option<Option<&PeerIdentity>> {
        (!self.input.verifies_clients).then_some(None)
    }

    fn claim(&self, name: &str) -> Option<Option<&Value>> {
        self.token?.map_or(Some(None), |notes| notes.claim(name))
    }

    fn header(&self, name: &HeaderName) -> Option<Option<&[u8]>> {
        let request = self
            .unedited()
            .filter(|_| !self.is_set_earlier(name.as_str()))?;
        if let Some(value) = request.headers().get(name) {
            return Some(Some(value.as_bytes()));
        }
        let (name, prefix) = (name.clone(), "".into());
        (!request.presents(&Source::Header { name, prefix })?).then_some(None)
    }

    fn with_user<T>(&self, read: impl FnOnce(Option<&str>) -> T) -> Option<T> {
        self.user.map(read)
    }

    fn is_user_header(&self, header: &HeaderName) -> bool {
        matches!(self.user_source, Some(Source::Header { name, .. }) if name == header)
    }
}
