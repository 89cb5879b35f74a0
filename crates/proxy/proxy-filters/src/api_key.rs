//! The `api_key` filter.

use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::rc::Rc;
use std::sync::Arc;

use proxy_config::filter::FilterId;
use proxy_config::filter::api_key::{ApiKey, KeyHash};
use proxy_config::filter::credentials::Source;
use subtle::ConstantTimeEq;

use crate::api::factory::{FilterFactory, StartError, WorkerContext};
use crate::api::filter::{Decision, Filter, Response};
use crate::api::metrics::MetricSink;
use crate::api::request::Request;
use crate::credentials::{
    AuthResults, Authenticator, Identity, Presented, auth_results, challenge, redact, unauthorized,
};
use crate::node::NodeContext;

pub(crate) fn start(
    _id: &Arc<FilterId>,
    settings: &Arc<ApiKey>,
    node: &NodeContext,
) -> Result<Arc<dyn FilterFactory>, StartError> {
    let policy = &settings.policy;
    let keys = settings.keys.iter();
    Ok(Arc::new(Factory {
        clients: keys
            .map(|(name, hash)| (Key(*hash), Identity::named(name, policy)))
            .collect(),
        scheme: if policy.sources.contains(&Source::bearer()) {
            "Bearer"
        } else {
            "ApiKey"
        },
        settings: settings.clone(),
        results: auth_results(node.workers),
    }))
}

struct Factory {
    settings: Arc<ApiKey>,
    clients: HashMap<Key, Identity>,
    /// The scheme in `WWW-Authenticate`.
    scheme: &'static str,
    results: AuthResults,
}

impl FilterFactory for Factory {
    fn for_worker(self: Arc<Self>, worker: &WorkerContext) -> Rc<dyn Filter> {
        Rc::new(ApiKeyFilter {
            shared: self,
            worker: worker.index,
        })
    }

    fn metrics(&self, sink: &mut dyn MetricSink) {
        self.results.report(sink);
    }
}

struct ApiKeyFilter {
    shared: Arc<Factory>,
    worker: usize,
}

impl Filter for ApiKeyFilter {
    fn on_request<'a>(&'a self, request: &'a mut dyn Request) -> Decision<'a> {
        let Factory {
            settings,
            clients,
            scheme,
            results,
        } = &*self.shared;
        let authenticator = Authenticator {
            policy: &settings.policy,
            results,
            worker: self.worker,
        };
        let rule = match authenticator.find(request) {
            Presented::Credentials { value, source } => {
                match clients.get(&Key(KeyHash::of(&value))) {
                    Some(identity) => return authenticator.allow(request, source, identity),
                    None => "unknown API key",
                }
            }
            Presented::Anonymous => return authenticator.allow_anonymous(),
            Presented::Missing => "missing API key",
            Presented::Conflicting => "conflicting credentials",
        };
        let challenge = challenge(scheme, &[("realm", request.host())]);
        authenticator.reject(unauthorized(rule, rule, challenge))
    }

    fn on_response<'a>(
        &'a self,
        request: &'a dyn Request,
        _: &'a mut Response<'_>,
    ) -> Decision<'a> {
        redact(&self.shared.settings.policy, request);
        Decision::Continue
    }
}

/// The hash of a key, compared in constant time.
struct Key(KeyHash);

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_bytes().ct_eq(other.0.as_bytes()).into()
    }
}

impl Eq for Key {}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(self.0.as_bytes());
    }
}
