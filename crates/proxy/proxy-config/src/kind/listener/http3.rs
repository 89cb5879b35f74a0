//! HTTP/3 on a listener: what it requires, and how it is advertised.

use super::{Listener, ListenerSpec, Protocol};
use crate::policy::proxy_protocol::ProxyProtocol;
use crate::validation::Validator;

pub(super) fn validate(spec: &ListenerSpec, at: Validator<'_>) {
    let at_port = at.field("http3_advertised_port");
    at_port.in_range(spec.http3_advertised_port, 1..=u16::MAX);
    if !spec.http3 {
        at_port.reject_if(
            spec.http3_advertised_port.is_some(),
            "HTTP/3 is disabled; add `http3: true`, or remove this field",
        );
        return;
    }
    let at = at.field("http3");
    let proxy_protocol = spec.proxy_protocol.as_ref().map(|it| it.compile().mode);
    if !spec.is_http() {
        at.reject("applies only to http listeners; remove it");
    } else if spec.tls.is_none() {
        at.reject("HTTP/3 is always encrypted; add `tls`, or remove this field");
    } else if proxy_protocol == Some(ProxyProtocol::Required) {
        at.reject(
            "HTTP/3 clients cannot send the required PROXY header; remove this field, or make \
             `proxy_protocol` optional",
        );
    }
}

impl Listener {
    /// Whether the listener also serves HTTP/3, on the UDP port of its address.
    pub fn has_http3(&self) -> bool {
        matches!(&self.protocol, Protocol::Http(http) if http.http3.is_some())
    }

    /// The port that `Alt-Svc` names if HTTP/3 is served on the port `bound`.
    pub fn advertised_port(&self, bound: u16) -> Option<u16> {
        let Protocol::Http(http) = &self.protocol else {
            return None;
        };
        Some(http.http3?.advertised_port.unwrap_or(bound))
    }
}
