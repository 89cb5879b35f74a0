//! Applies the mesh's policy to one call, and records the decision.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use http::{Method, StatusCode};
use proxy_config::authorization::{Call, CallRequest, Reason};
use proxy_config::compiled::{Caller, CompiledConfig, ServiceProtocol};
use proxy_config::filter::FilterId;
use proxy_config::{Kind, ResourceId};
use proxy_filters::{FilterLog, Verdict};

use super::peer::Peer;
use crate::context::Worker;
use crate::http::reply::LocalReply;
use crate::http::request::connection::ConnectionInfo;
use crate::http::request::record::{DENIED_STATUS, RequestRecord};
use crate::http::request::target::Target;
use crate::protocol::fields::FieldSink as _;
use crate::protocol::message::RequestHead;
use crate::stats::flags::ResponseFlag;

/// The policy appears in access logs and spans as a filter of this name.
const FILTER_NAME: &str = "authorization";

/// A call, as the policy sees it.
#[derive(Debug)]
pub(super) struct InboundCall<'a> {
    peer: &'a Peer,
    connection: &'a ConnectionInfo,
    /// `None` for a TCP connection.
    request: Option<CallRequest<'a>>,
}

/// Why a call is not allowed.
#[derive(Debug)]
pub(super) struct Denial {
    /// The deciding rule, or another reason. It is logged, but not sent to the caller.
    reason: String,
    /// The call had been allowed, so the instance may have processed it.
    is_revoked: bool,
}

impl<'a> InboundCall<'a> {
    pub(super) fn new(
        peer: &'a Peer,
        connection: &'a ConnectionInfo,
        head: &'a RequestHead,
        target: &'a Target<'_>,
    ) -> Self {
        let request = (head.method != Method::CONNECT).then(|| CallRequest {
            method: head.method.as_str(),
            path: &target.path.normalized,
        });
        Self {
            peer,
            connection,
            request,
        }
    }

    pub(super) fn worker(&self) -> &'a Worker {
        &self.connection.worker
    }

    /// Judges a new call. An allowed one is observed, along with what a dry run thinks of it.
    pub(super) fn admit(&self, record: &mut RequestRecord<'_>) -> Result<(), Denial> {
        let (routing, counters) = (self.worker().routing(), &self.peer.counters);
        let would_deny = self.decide(&routing.config).map_err(|reason| Denial {
            reason,
            is_revoked: false,
        })?;
        if let Some(reason) = would_deny {
            counters.count_would_deny(reason.as_str());
            if self.worker().log.is_enabled() {
                record.filters = Some(Rc::new(RefCell::new(FilterLog {
                    would_reject: Some(self.verdict(reason.as_str())),
                    ..FilterLog::default()
                })));
            }
        }
        match &self.request {
            Some(request) => counters.observe_request(request.method, request.path),
            None => counters.observe_connection(),
        }
        Ok(())
    }

    /// Judges a call in flight again.
    #[cold]
    pub(super) fn recheck(&self) -> Result<(), Denial> {
        let decided = self.decide(&self.worker().routing().config).map(drop);
        decided.map_err(|reason| Denial {
            reason,
            is_revoked: true,
        })
    }

    /// Counts and records a denial, and returns its reply.
    #[cold]
    pub(super) fn reject(
        &self,
        denial: &Denial,
        record: &mut RequestRecord<'_>,
    ) -> Box<LocalReply> {
        self.peer.counters.count_denied(&denial.reason);
        record.filters = Some(Rc::new(RefCell::new(FilterLog {
            reply: Some(self.verdict(&denial.reason)),
            ..FilterLog::default()
        })));
        let (caller, service) = (&self.peer.caller, &self.peer.instance.service);
        let summary = match denial.is_revoked {
            true => format!("{caller} lost its permission to call {service} during this call"),
            false => format!("{caller} is not allowed to make this call to {service}"),
        };
        let mut reply = LocalReply::new(StatusCode::FORBIDDEN);
        reply.body = format!("{summary} (see `skein authz check`)\n").into();
        reply.flag = Some(ResponseFlag::FilterDenied);
        reply.details = format!("{summary}: {}", denial.reason).into();
        (reply.headers).add("content-type", b"text/plain; charset=utf-8");
        reply.headers.add("proxy-status", DENIED_STATUS);
        reply
    }

    /// Returns why a dry run would deny an allowed call, or why the call is denied.
    ///
    /// `config` must be the worker's newest, also while the service port drains under an older one.
    fn decide<'c>(&self, config: &'c CompiledConfig) -> Result<Option<Reason<'c>>, String> {
        if let Some(reason) = self.peer.revocation() {
            return Err(reason.to_owned());
        }
        let name = &self.peer.instance.service;
        // The policy of a deleted Service is usually deleted with it, which must permit nothing.
        let service = (config.services.get(name)).ok_or("the Service was deleted")?;
        let port = self.peer.port(service).ok_or("the port was removed")?;
        match (port.protocol == ServiceProtocol::Tcp, &self.request) {
            (false, None) if self.peer.caller == Caller::Forward => {}
            // A tunnel would bypass the rules on paths, and let the caller write its own identity.
            (false, None) => return Err("an HTTP service accepts no TCP connections".to_owned()),
            (true, Some(_)) => return Err("a TCP service accepts no HTTP requests".to_owned()),
            _ => {}
        }
        let addresses = &self.connection.addresses;
        let decision = config.policy.decide(&Call {
            caller: &self.peer.caller,
            service: name,
            port: port.as_called(),
            caller_address: addresses.client.ip().to_canonical(),
            local_address: addresses.local.ip().to_canonical(),
            request: self.request,
        });
        match decision.is_allowed {
            true => Ok(decision.would_deny),
            false => Err(decision.reason.as_str().to_owned()),
        }
    }

    fn verdict(&self, rule: &str) -> Verdict {
        let resource = ResourceId {
            kind: Kind::Service,
            name: self.peer.instance.service.clone(),
        };
        Verdict {
            filter: Arc::new(FilterId {
                resource,
                route: None,
                name: FILTER_NAME.into(),
            }),
            rule: rule.to_owned().into(),
        }
    }
}
