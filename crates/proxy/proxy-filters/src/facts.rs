//! What rules and keys read of a request. A sampled request lacks some of it, so `None` is unknown.

use std::net::IpAddr;

use http::HeaderName;
use proxy_config::Conditions;
use proxy_config::compiled::Route;
use serde_json::Value;
use tls::PeerIdentity;

use crate::api::request::Request;
use crate::withheld;

/// `Some(None)` is a value that is known to be absent.
pub(crate) trait Facts {
    fn client(&self) -> Option<IpAddr>;
    fn host(&self) -> Option<&str>;
    fn route(&self) -> Option<&Route>;
    fn meets(&self, conditions: &Conditions) -> Option<bool>;
    fn identity(&self) -> Option<Option<&PeerIdentity>>;
    fn claim(&self, name: &str) -> Option<Option<&Value>>;
    /// The value of a header that occurs once.
    fn header(&self, name: &HeaderName) -> Option<Option<&[u8]>>;
    fn with_user<T>(&self, read: impl FnOnce(Option<&str>) -> T) -> Option<T>;
    /// Whether the credentials in this header identified the user.
    fn is_user_header(&self, name: &HeaderName) -> bool;
}

/// A request or connection that is being served.
#[derive(Clone, Copy)]
pub(crate) struct Live<'a> {
    pub(crate) client: IpAddr,
    pub(crate) request: Option<&'a dyn Request>,
}

impl<'a> Live<'a> {
    pub(crate) fn new(request: &'a dyn Request) -> Self {
        Self {
            client: request.client_ip(),
            request: Some(request),
        }
    }
}

impl Facts for Live<'_> {
    fn client(&self) -> Option<IpAddr> {
        Some(self.client)
    }

    fn host(&self) -> Option<&str> {
        Some(self.request?.host())
    }

    fn route(&self) -> Option<&Route> {
        Some(self.request?.route())
    }

    fn meets(&self, conditions: &Conditions) -> Option<bool> {
        Some(self.request.is_some_and(|it| it.matches(conditions)))
    }

    fn identity(&self) -> Option<Option<&PeerIdentity>> {
        Some(self.request.and_then(Request::peer_identity))
    }

    fn claim(&self, name: &str) -> Option<Option<&Value>> {
        let claims = self.request.and_then(Request::claims);
        claims.map_or(Some(None), |claims| withheld::look_up(claims, name))
    }

    fn header(&self, name: &HeaderName) -> Option<Option<&[u8]>> {
        // The upstream may read either of two values, so the other could select a fresh bucket.
        let mut values = self.request?.headers().get_all(name);
        let only = values.next().filter(|_| values.next().is_none());
        Some(only.map(|value| value.as_bytes()))
    }

    fn with_user<T>(&self, read: impl FnOnce(Option<&str>) -> T) -> Option<T> {
        Some(read(self.request?.log().user.as_deref()))
    }

    fn is_user_header(&self, name: &HeaderName) -> bool {
        self.request
            .is_some_and(|it| it.log().user_header.as_ref() == Some(name))
    }
}

/// "Or" where `None` is unknown.
pub fn any(results: impl IntoIterator<Item = Option<bool>>) -> Option<bool> {
    let mut sum = Some(false);
    for result in results {
        match result {
            Some(true) => return result,
            Some(false) => {}
            None => sum = None,
        }
    }
    sum
}

/// Adds a condition to `so_far`, if there is one. It is not tested once the result is false.
pub(crate) fn and<T>(
    so_far: Option<bool>,
    condition: Option<T>,
    test: impl FnOnce(T) -> Option<bool>,
) -> Option<bool> {
    match condition.filter(|_| so_far != Some(false)).map(test) {
        None | Some(Some(true)) => so_far,
        Some(result) => result,
    }
}
