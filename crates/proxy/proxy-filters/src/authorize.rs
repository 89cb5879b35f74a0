//! The `authorize` filter: allow and deny rules.

pub(crate) mod policy;

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::{Arc, Once};

use http::StatusCode;
use proxy_config::filter::FilterId;
use proxy_config::filter::authorize::Authorize;

use crate::api::factory::{FilterFactory, StartError, WorkerContext};
use crate::api::filter::{ConnectionDecision, Decision, Filter};
use crate::api::log::Verdict;
use crate::api::metrics::{MetricSink, Results};
use crate::api::reply::{Flag, Reply};
use crate::api::request::Request;
use crate::basic_auth::ask_for_password;
use crate::node::NodeContext;
use crate::withheld;

pub(crate) fn start(
    id: &Arc<FilterId>,
    settings: &Arc<Authorize>,
    node: &NodeContext,
) -> Result<Arc<dyn FilterFactory>, StartError> {
    Ok(Arc::new(Factory {
        id: id.clone(),
        settings: settings.clone(),
        results: Results::new(["allowed", "denied", "would_deny"], node.workers),
        unknown_claim_warning: Once::new(),
    }))
}

struct Factory {
    id: Arc<FilterId>,
    settings: Arc<Authorize>,
    results: Results<3>,
    unknown_claim_warning: Once,
}

impl FilterFactory for Factory {
    fn for_worker(self: Arc<Self>, worker: &WorkerContext) -> Rc<dyn Filter> {
        Rc::new(AuthorizeFilter {
            shared: self,
            worker: worker.index,
        })
    }

    fn metrics(&self, sink: &mut dyn MetricSink) {
        self.results.report(sink);
    }
}

struct AuthorizeFilter {
    shared: Arc<Factory>,
    worker: usize,
}

impl AuthorizeFilter {
    /// Evaluates the rules and counts the result. Returns the rule that denies, if any.
    fn denial(&self, client: IpAddr, request: Option<&dyn Request>) -> Option<&str> {
        let settings = &self.shared.settings;
        let denial = policy::denial(settings, client, request);
        let result = match denial {
            None => "allowed",
            Some(_) if settings.dry_run => "would_deny",
            Some(_) => "denied",
        };
        self.shared.results.count(self.worker, result);
        denial
    }
}

impl Filter for AuthorizeFilter {
    fn on_request<'a>(&'a self, request: &'a mut dyn Request) -> Decision<'a> {
        let Some(rule) = self.denial(request.client_ip(), Some(request)) else {
            return Decision::Continue;
        };
        if rule == policy::UNKNOWN_CLAIM
            && let Some(claims) = request.claims()
        {
            self.shared.unknown_claim_warning.call_once(|| {
                let missing = Vec::from_iter(withheld::names(claims));
                tracing::warn!(
                    filter = %self.shared.id,
                    ?missing,
                    "{rule}; have the provider put it into the token, or list it in `keep_claims`"
                );
            });
        }
        if self.shared.settings.dry_run {
            request.log().would_reject.get_or_insert_with(|| Verdict {
                filter: self.shared.id.clone(),
                rule: rule.to_owned().into(),
            });
            return Decision::Continue;
        }
        // A browser asks for a password only after a 401.
        let login = request.log().optional_login.clone();
        if let Some(login) = login
            && policy::may_allow_after_login(&self.shared.settings, request, &login.policy)
        {
            return Decision::Reply(ask_for_password(&login, rule.to_owned()));
        }
        let (status, rule) = (StatusCode::FORBIDDEN, rule.to_owned());
        Decision::Reply(Reply::reject(status, Flag::Denied, rule, "access denied"))
    }

    fn on_connection(&self, client: IpAddr) -> ConnectionDecision {
        match self.denial(client, None) {
            None => ConnectionDecision::Accept,
            Some(rule) if self.shared.settings.dry_run => {
                ConnectionDecision::WouldReject(rule.into())
            }
            Some(rule) => ConnectionDecision::Reject(rule.into()),
        }
    }
}
