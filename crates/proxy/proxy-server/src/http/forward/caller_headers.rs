//! The headers that tell a service instance who is calling.

use http::{HeaderName, HeaderValue};
use http_head::HeaderList;
use tls::service::Authenticated;

use crate::http::request::forwarded::X_FORWARDED_CLIENT_CERT;
use crate::protocol::fields::FieldSink;
use crate::protocol::lookalikes::X_SKEIN_CALLER;

/// The verified identity of a caller, formatted once per connection.
#[derive(Debug)]
pub(crate) struct CallerHeaders(HeaderList);

impl CallerHeaders {
    pub(crate) fn new(identities: &Authenticated) -> Self {
        let (own, peer) = (&identities.own_uri, &identities.peer);
        // As Istio writes it, so that applications that parse its header need no change.
        let (hash, uri) = (&peer.fingerprint, &peer.uri);
        let xfcc = format!("By={own};Hash={hash};Subject=\"\";URI={uri}");
        let field = |name, value: &str| {
            let value = HeaderValue::from_str(value).expect("a verified SPIFFE id is plain ASCII");
            (HeaderName::from_static(name), value)
        };
        Self(HeaderList::from_iter([
            field(X_SKEIN_CALLER, uri),
            field(X_FORWARDED_CLIENT_CERT, &xfcc),
        ]))
    }

    pub(super) fn add_to(&self, out: &mut impl FieldSink) {
        out.forward(&self.0, |_| true);
    }
}
