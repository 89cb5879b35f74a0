//! The `basic_auth` filter (RFC 7617).

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod md5_crypt;
mod users;

use std::borrow::Cow;
use std::rc::Rc;
use std::sync::Arc;

use proxy_config::filter::FilterId;
use proxy_config::filter::basic_auth::BasicAuth;

use crate::api::factory::{FilterFactory, StartError, WorkerContext};
use crate::api::filter::{Decision, Filter};
use crate::api::metrics::MetricSink;
use crate::api::reply::Reply;
use crate::api::request::Request;
use crate::credentials::{
    AuthResults, Authenticator, Presented, auth_results, challenge, unauthorized, unavailable,
};
use crate::node::NodeContext;
use crate::password_checks::{Overloaded, PasswordChecks};
use users::{Login, UserTable};

pub(crate) fn start(
    _id: &Arc<FilterId>,
    settings: &Arc<BasicAuth>,
    node: &NodeContext,
) -> Result<Arc<dyn FilterFactory>, StartError> {
    Ok(Arc::new(Factory {
        users: UserTable::new(settings),
        settings: settings.clone(),
        checks: node.password_checks.clone(),
        results: auth_results(node.workers),
    }))
}

struct Factory {
    settings: Arc<BasicAuth>,
    users: UserTable,
    checks: Arc<PasswordChecks>,
    results: AuthResults,
}

impl FilterFactory for Factory {
    fn for_worker(self: Arc<Self>, worker: &WorkerContext) -> Rc<dyn Filter> {
        Rc::new(BasicAuthFilter {
            shared: self,
            worker: worker.index,
        })
    }

    fn metrics(&self, sink: &mut dyn MetricSink) {
        self.results.report(sink);
    }
}

struct BasicAuthFilter {
    shared: Arc<Factory>,
    worker: usize,
}

impl Filter for BasicAuthFilter {
    fn on_request<'a>(&'a self, request: &'a mut dyn Request) -> Decision<'a> {
        let users = &self.shared.users;
        let (login, source) = match self.authenticator().find(request) {
            Presented::Credentials { value, source } => (users.login(&value), source),
            Presented::Anonymous => {
                request.log().optional_login = Some(self.shared.settings.clone());
                return self.authenticator().allow_anonymous();
            }
            Presented::Missing => return self.reject("missing credentials"),
            Presented::Conflicting => return self.reject("conflicting credentials"),
        };
        let Some(login) = login else {
            return self.reject("malformed credentials");
        };
        if let Some(is_correct) = users.check_quickly(&login) {
            return self.decide(request, source, &login, is_correct);
        }
        Decision::Wait(Box::pin(async move {
            let (shared, own) = (self.shared.clone(), login.clone());
            let check = move || shared.users.check(&own);
            let is_cached = || users.check_quickly(&login) == Some(true);
            match self
                .shared
                .checks
                .run(request.client_ip(), is_cached, check)
                .await
            {
                Ok(is_correct) => self.decide(request, source, &login, is_correct),
                Err(Overloaded) => self
                    .authenticator()
                    .reject(unavailable("too many password checks")),
            }
        }))
    }
}

impl BasicAuthFilter {
    fn authenticator(&self) -> Authenticator<'_> {
        Authenticator {
            policy: &self.shared.settings.policy,
            results: &self.shared.results,
            worker: self.worker,
        }
    }

    fn decide(
        &self,
        request: &mut dyn Request,
        source: usize,
        login: &Login,
        is_correct: bool,
    ) -> Decision<'_> {
        match self.shared.users.identity(login) {
            Some(identity) if is_correct => self.authenticator().allow(request, source, identity),
            Some(_) => self.reject("wrong password"),
            None => self.reject("unknown user"),
        }
    }

    fn reject(&self, rule: &'static str) -> Decision<'_> {
        self.authenticator()
            .reject(ask_for_password(&self.shared.settings, rule))
    }
}

/// The client gets the same response for every rule, so it cannot tell which users exist.
pub(crate) fn ask_for_password(
    settings: &BasicAuth,
    rule: impl Into<Cow<'static, str>>,
) -> Box<Reply> {
    let challenge = challenge("Basic", &[("realm", &settings.realm), ("charset", "UTF-8")]);
    unauthorized(
        rule,
        "a valid user name and password are required",
        challenge,
    )
}

#[cfg(test)]
mod tests;
