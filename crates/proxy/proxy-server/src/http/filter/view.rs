//! The request as configured filters see it.

use std::cell::RefMut;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use http::{HeaderName, Method, Version};
use http_head::{Field, HeaderList};
use proxy_config::compiled::{EscapedSlashes, ResourceName, Route};
use proxy_config::{Conditions, RequestPath, RequestView, is_lookalike_of, normalize_host};
use proxy_filters::{BodyChunk, Claims, FilterLog, InvalidEdit, Request, RequestEdit};
use tls::{Negotiated, PeerIdentity};
use tokio::time::Instant;

use crate::http::request::context::RequestContext;
use crate::http::request::filter_data::{EditedPath, FilterData};
use crate::http::request::trusted_headers::TrustedHeaders;
use crate::protocol::message::{Framing, PATH_BYTES_MAX};

impl RequestContext<'_> {
    fn data(&self) -> &FilterData {
        let data = self.filter_data.as_deref();
        data.expect("it is created with the first configured filter")
    }

    fn edit_method(&mut self, name: &str) -> Result<(), InvalidEdit> {
        let method = Method::from_bytes(name.as_bytes()).map_err(|_| InvalidEdit)?;
        if method == self.head.method {
            return Ok(());
        }
        let is_special = |method: &Method| matches!(*method, Method::HEAD | Method::CONNECT);
        if is_special(&method) || is_special(&self.head.method) {
            return Err(InvalidEdit);
        }
        self.head.set_method(method);
        Ok(())
    }

    fn edit_path(&mut self, target: &str) -> Result<(), InvalidEdit> {
        let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
        let is_same_path = path == self.path() || path == self.forwarded_path();
        if is_same_path && query == self.query() {
            return Ok(());
        }
        // The rules for a target that a client sends.
        let rules = (self.listener.clients).url_rules(&self.routing.config.defaults);
        let is_forbidden = |byte: u8| byte <= b' ' || matches!(byte, b'#' | 0x7f);
        if !path.starts_with('/')
            || path.len() > PATH_BYTES_MAX
            || target.bytes().any(is_forbidden)
            || rules.check_characters(target).is_err()
        {
            return Err(InvalidEdit);
        }
        // An unchanged path keeps the client's spelling.
        let path = if is_same_path {
            self.forwarded_path()
        } else {
            path
        }
        .to_owned();
        // Its virtual host may have accepted an escaped slash that the listener would not.
        let rules = rules.with_escaped_slashes(is_same_path.then_some(EscapedSlashes::Keep));
        let path = RequestPath::new(&path, rules).map_err(|_| InvalidEdit)?;
        self.filter_data_mut().path = Some(EditedPath {
            forwarded: path.full().to_owned(),
            normalized: path.normalized.into_owned(),
            query: query.to_owned(),
        });
        Ok(())
    }
}

impl Request for RequestContext<'_> {
    fn method(&self) -> &Method {
        &self.head.method
    }

    fn version(&self) -> Version {
        self.received.version
    }

    fn scheme(&self) -> &'static str {
        self.trusted_headers.first_scheme()
    }

    fn host(&self) -> &str {
        self.data().host.as_deref().unwrap_or(self.target.host)
    }

    fn path(&self) -> &str {
        let edited = self.data().path.as_ref();
        edited.map_or(&self.target.path.normalized, |path| &path.normalized)
    }

    fn forwarded_path(&self) -> &str {
        let edited = self.data().path.as_ref();
        edited.map_or_else(|| self.target.path.full(), |path| &path.forwarded)
    }

    fn query(&self) -> &str {
        let edited = self.data().path.as_ref();
        edited.map_or(self.target.query, |path| &path.query)
    }

    fn edit(&mut self, edit: RequestEdit<'_>) -> Result<(), InvalidEdit> {
        match edit {
            RequestEdit::Method(name) => self.edit_method(name),
            RequestEdit::PathAndQuery(target) => self.edit_path(target),
            RequestEdit::Host(host) => {
                normalize_host(host).map_err(|_| InvalidEdit)?;
                self.filter_data_mut().host = Some(host.to_owned());
                Ok(())
            }
        }
    }

    fn headers(&self) -> &HeaderList {
        &self.head.headers
    }

    fn headers_mut(&mut self) -> &mut HeaderList {
        self.head.headers_mut()
    }

    fn remove_header(&mut self, name: &HeaderName) {
        let is_named = |field: Field<'_>| is_lookalike_of(field.name().as_str(), name.as_str());
        if self.head.headers.fields().any(is_named) {
            self.head.headers_mut().retain(|field| !is_named(field));
        }
    }

    fn matches(&self, conditions: &Conditions) -> bool {
        let view = RequestView {
            host: self.host(),
            path: self.path(),
            query: self.query().strip_prefix('?').unwrap_or_default(),
            method: self.head.method.as_str(),
            headers: &TrustedHeaders::after_edits(self.host(), &self.head.headers),
            client: Some(self.client_ip()),
        };
        conditions.check(&view).is_ok()
    }

    fn is_grpc(&self) -> bool {
        self.is_grpc
    }

    fn body_length(&self) -> Option<u64> {
        match self.framing {
            Framing::Empty => Some(0),
            Framing::Length(length) => Some(length),
            Framing::Chunked | Framing::UntilClose => None,
        }
    }

    fn body_prefix(&self) -> Option<&BodyChunk> {
        self.data().body_prefix.as_ref()
    }

    fn client_ip(&self) -> IpAddr {
        self.connection.client_ip(self.received)
    }

    fn peer_address(&self) -> SocketAddr {
        self.connection.addresses.client
    }

    fn local_address(&self) -> SocketAddr {
        self.connection.addresses.local
    }

    fn is_tls(&self) -> bool {
        self.connection.is_tls
    }

    fn connection_id(&self) -> Option<u64> {
        Some(self.connection.id)
    }

    fn tls_parameters(&self) -> Option<&Negotiated> {
        self.connection.tls.as_deref()
    }

    fn peer_identity(&self) -> Option<&PeerIdentity> {
        RequestContext::peer_identity(self)
    }

    fn route(&self) -> &Route {
        self.route
    }

    fn cluster(&self) -> Option<&ResourceName> {
        Some(&self.upstream.as_ref()?.cluster.name)
    }

    fn id(&self) -> &str {
        &self.request_id
    }

    fn started(&self) -> Instant {
        self.started
    }

    fn claims(&self) -> Option<&Rc<Claims>> {
        self.data().claims.as_ref()
    }

    fn set_claims(&mut self, claims: Rc<Claims>) {
        self.filter_data_mut().claims = Some(claims);
    }

    fn log(&self) -> RefMut<'_, FilterLog> {
        self.data().log.borrow_mut()
    }
}
