//! The requirements that a listener places on clients, and whether connected clients still meet
//! them after a change.
//!
//! This module only compares policies. `downstream::handshake` enforces them.

use std::sync::Arc;

use proxy_config::compiled::{Listener, ProxyProtocol, ProxyProtocolPolicy};
use tls::HandshakePolicy;

use crate::context::active_listener::ActiveListener;

/// What a client must pass before the listener's protocol starts: TLS and the PROXY protocol.
#[derive(Debug)]
pub(crate) struct ClientPolicy {
    config: Arc<Listener>,
    /// The TLS requirements, if the listener has TLS. They change when the CA files are reloaded.
    handshake: Option<Arc<HandshakePolicy>>,
}

impl ClientPolicy {
    /// The listener's current policy.
    pub(crate) fn of(active: &ActiveListener) -> Self {
        Self {
            config: active.config.clone(),
            handshake: active.acceptor.as_ref().map(|tls| tls.policy()),
        }
    }

    /// Whether the CA files were reloaded since `before`. Nothing else can change without a new
    /// config.
    pub(crate) fn is_reloaded_since(&self, before: &Self) -> bool {
        let identity = |policy: &Self| policy.handshake.as_ref().map(Arc::as_ptr);
        identity(self) != identity(before)
    }

    /// Whether every client admitted under `before` also satisfies this policy.
    pub(crate) fn admits_clients_of(&self, before: &Self) -> bool {
        let handshake = self.handshake.as_ref();
        (self.accepts_plaintext() || !before.accepts_plaintext())
            && handshake.is_none_or(|now| now.covers(before.handshake.as_deref()))
            && match (&self.config.proxy_protocol, &before.config.proxy_protocol) {
                (Some(now), before) => proxy_protocol_admits(now, before.as_ref()),
                (None, before) => before.is_none(),
            }
    }

    /// Whether clients may connect without TLS.
    fn accepts_plaintext(&self) -> bool {
        let tls = self.config.tls.as_ref();
        tls.is_none_or(|tls| tls.is_optional)
    }
}

/// Whether every source whose PROXY header was trusted is still trusted, and every client admitted
/// without a header is still admitted.
fn proxy_protocol_admits(now: &ProxyProtocolPolicy, before: Option<&ProxyProtocolPolicy>) -> bool {
    let Some(before) = before else {
        return now.mode == ProxyProtocol::Optional;
    };
    let trusts = match (&now.trusted, &before.trusted) {
        (None, _) => true,
        (Some(_), None) => false,
        (Some(now), Some(before)) => before.iter().all(|network| now.contains(network)),
    };
    trusts && (now.mode == ProxyProtocol::Optional || before.mode == ProxyProtocol::Required)
}
