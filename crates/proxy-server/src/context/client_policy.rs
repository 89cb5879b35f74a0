//! On what terms a listener lets clients in, and whether those who came in before may stay when they change.
//!
//! Owns the comparison. Never lets anybody in, which is `accept`'s, and never sends anybody away.

use std::sync::Arc;

use proxy_config::compiled::{Listener, ProxyProtocol, ProxyProtocolPolicy};
use tls::HandshakePolicy;

use crate::context::listener::ActiveListener;

/// What a client had to do before its protocol began.
#[derive(Debug)]
pub(crate) struct ClientPolicy {
    config: Arc<Listener>,
    /// What it was asked for by TLS, if that is spoken. It changes with the files of the CAs.
    admission: Option<Arc<HandshakePolicy>>,
}

impl ClientPolicy {
    /// Those of right now.
    pub(crate) fn of(active: &ActiveListener) -> Self {
        Self {
            config: active.config.clone(),
            admission: active.acceptor.as_ref().map(|tls| tls.policy()),
        }
    }

    /// Whether files were read since `before`, which is all that changes while the listener stays the same.
    pub(crate) fn is_reloaded_since(&self, before: &Self) -> bool {
        let identity = |policy: &Self| policy.admission.as_ref().map(Arc::as_ptr);
        identity(self) != identity(before)
    }

    /// Whether everybody who came in by `before` has done what is asked for now.
    pub(crate) fn admits_clients_of(&self, before: &Self) -> bool {
        let admission = self.admission.as_ref();
        (self.accepts_plaintext() || !before.accepts_plaintext())
            && admission.is_none_or(|now| now.covers(before.admission.as_deref()))
            && match (&self.config.proxy_protocol, &before.config.proxy_protocol) {
                (Some(now), before) => proxy_protocol_admits(now, before.as_ref()),
                (None, before) => before.is_none(),
            }
    }

    /// Whether clients may come without TLS.
    fn accepts_plaintext(&self) -> bool {
        let tls = self.config.tls.as_ref();
        tls.is_none_or(|tls| tls.is_optional)
    }
}

/// Whether all whose word was taken for who their client is may still give it, and all others may still come.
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
