//! On what terms a listener lets clients in, and whether those who came in before may stay when they change.
//!
//! Owns the comparison. Never lets anybody in, which is `accept`'s, and never sends anybody away.

use std::sync::Arc;

use proxy_config::compiled::{Introductions, Listener, ProxyProtocol};
use tls::Admission;

use crate::context::listener::Serving;

/// What a client had to do before its protocol began.
#[derive(Debug)]
pub(crate) struct Terms {
    listener: Arc<Listener>,
    /// What it was asked for by TLS, if that is spoken. It changes with the files of the CAs.
    admission: Option<Arc<Admission>>,
}

impl Terms {
    /// Those of right now.
    pub(crate) fn of(serving: &Serving) -> Self {
        Self {
            listener: serving.listener.clone(),
            admission: serving.tls.as_ref().map(|tls| tls.admission()),
        }
    }

    /// Whether files were read since `before`, which is all that changes while the listener stays the same.
    pub(crate) fn are_newer(&self, before: &Self) -> bool {
        let made = |terms: &Self| terms.admission.as_ref().map(Arc::as_ptr);
        made(self) != made(before)
    }

    /// Whether everybody who came in by `before` has done what is asked for now.
    pub(crate) fn cover(&self, before: &Self) -> bool {
        let admission = self.admission.as_ref();
        (self.take_plain() || !before.take_plain())
            && admission.is_none_or(|now| now.covers(before.admission.as_deref()))
            && match (
                &self.listener.proxy_protocol,
                &before.listener.proxy_protocol,
            ) {
                (Some(now), before) => believes(now, before.as_ref()),
                (None, before) => before.is_none(),
            }
    }

    /// Whether clients may come without TLS.
    fn take_plain(&self) -> bool {
        let tls = self.listener.tls.as_ref();
        tls.is_none_or(|tls| tls.is_optional)
    }
}

/// Whether all whose word was taken for who their client is may still give it, and all others may still come.
fn believes(now: &Introductions, before: Option<&Introductions>) -> bool {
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
