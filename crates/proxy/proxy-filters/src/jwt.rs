//! The `jwt` filter (RFC 7519).

mod cache;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod rejection;
mod signature;
mod token;
mod verifier;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use proxy_config::filter::FilterId;
use proxy_config::filter::jwt::Jwt;

use crate::api::factory::{FilterFactory, StartError, WorkerContext};
use crate::api::filter::{Decision, Filter, Response};
use crate::api::metrics::MetricSink;
use crate::api::request::Request;
use crate::credentials::{AuthResults, Authenticator, Presented, auth_results, redact};
use crate::jwks::RemoteKeys;
use crate::node::NodeContext;
pub(crate) use cache::TokenCache;
use rejection::Rejection;
use verifier::{Verified, Verifier};
pub(crate) use verifier::{allows_audience, claim_header, provider_of, verify_once};

/// How long a request waits for a key set to be fetched.
const KEY_WAIT_MAX: Duration = Duration::from_secs(3);
/// The total length of the tokens that one worker caches for one filter.
const CACHE_BYTES_MAX: usize = 2 << 20;

pub(crate) fn start(
    id: &Arc<FilterId>,
    settings: &Arc<Jwt>,
    node: &NodeContext,
) -> Result<Arc<dyn FilterFactory>, StartError> {
    Ok(Arc::new(Factory {
        verifier: Verifier::start(settings, &id.resource.name.namespace, node)?,
        settings: settings.clone(),
        results: auth_results(node.workers),
    }))
}

struct Factory {
    settings: Arc<Jwt>,
    verifier: Verifier,
    results: AuthResults,
}

impl FilterFactory for Factory {
    fn for_worker(self: Arc<Self>, worker: &WorkerContext) -> Rc<dyn Filter> {
        Rc::new(JwtFilter {
            shared: self,
            worker: worker.index,
            cache: RefCell::new(TokenCache::new(CACHE_BYTES_MAX)),
        })
    }

    fn metrics(&self, sink: &mut dyn MetricSink) {
        self.results.report(sink);
        self.verifier.report(sink);
    }
}

struct JwtFilter {
    shared: Arc<Factory>,
    worker: usize,
    cache: RefCell<TokenCache<Rc<Verified>>>,
}

/// What the filter makes of a request.
enum Outcome {
    Valid { token: Rc<Verified>, source: usize },
    Anonymous,
    Rejected(Rejection),
}

impl Filter for JwtFilter {
    fn on_request<'a>(&'a self, request: &'a mut dyn Request) -> Decision<'a> {
        let outcome = self.authenticate(request);
        let Some(keys) = self.outdated_keys(&outcome) else {
            return self.decide(request, outcome);
        };
        Decision::Wait(Box::pin(async move {
            // A fetch that was already in flight may predate the key, so this can take two.
            let refreshing = async {
                while keys.refresh().await
                    && self.outdated_keys(&self.authenticate(request)).is_some()
                {}
            };
            let _ = tokio::time::timeout(KEY_WAIT_MAX, refreshing).await;
            let outcome = self.authenticate(request);
            self.decide(request, outcome)
        }))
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

impl JwtFilter {
    fn authenticator(&self) -> Authenticator<'_> {
        Authenticator {
            policy: &self.shared.settings.policy,
            results: &self.shared.results,
            worker: self.worker,
        }
    }

    fn authenticate(&self, request: &dyn Request) -> Outcome {
        match self.authenticator().find(request) {
            Presented::Credentials { value, source } => match self.verify(&value) {
                Ok(token) => Outcome::Valid { token, source },
                Err(rejection) => Outcome::Rejected(rejection),
            },
            Presented::Anonymous => Outcome::Anonymous,
            Presented::Missing => Outcome::Rejected(Rejection::Missing),
            Presented::Conflicting => Outcome::Rejected(Rejection::Conflicting),
        }
    }

    fn verify(&self, token: &[u8]) -> Result<Rc<Verified>, Rejection> {
        let (verifier, mut cache) = (&self.shared.verifier, self.cache.borrow_mut());
        let verified = match cache
            .get(token)
            .filter(|cached| verifier.is_current(cached))
        {
            Some(cached) => cached,
            None => {
                let verified = Rc::new(verifier.verify(token)?);
                cache.insert(token, verified.clone());
                verified
            }
        };
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        verified
            .lifetime
            .check(now, self.shared.settings.clock_skew)?;
        Ok(verified)
    }

    /// The key set that might verify the token after a refresh.
    fn outdated_keys(&self, outcome: &Outcome) -> Option<&RemoteKeys> {
        match outcome {
            Outcome::Rejected(
                Rejection::UnknownKey { provider } | Rejection::NoKeys { provider },
            ) => self.shared.verifier.remote_keys(*provider),
            _ => None,
        }
    }

    fn decide(&self, request: &mut dyn Request, outcome: Outcome) -> Decision<'_> {
        let authenticator = self.authenticator();
        match outcome {
            Outcome::Valid { token, source } => {
                request.set_claims(token.claims.clone());
                authenticator.allow(request, source, &token.identity)
            }
            Outcome::Anonymous => authenticator.allow_anonymous(),
            Outcome::Rejected(rejection) => authenticator.reject(rejection.reply(request.host())),
        }
    }
}

#[cfg(test)]
mod tests;
