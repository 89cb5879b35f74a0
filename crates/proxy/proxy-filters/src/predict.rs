//! Takes a sampled request through a chain, with the functions that decide about real requests.
//!
//! No filter is started, so nothing is counted, no secret is opened and no server is called.

mod input;
mod login;
mod notes;
mod step;

use proxy_config::filter::authorize::Authorize;
use proxy_config::filter::cors::Cors;
use proxy_config::filter::fault::Fault;
use proxy_config::filter::rate_limit::{Quota, RateLimit};
use proxy_config::filter::{FilterConfig, FilterKind};
use proxy_config::resource::Percent;

use crate::authorize::policy;
use crate::cors::{self, OriginCheck};
pub use crate::facts::any;
use crate::facts::{Facts as _, and};
use crate::rate_limit::key::{KeyHasher, parts_id};
use crate::{fault, rate_limit};
use input::Seen;
pub use input::{Input, SampledRequest};
pub use notes::{Notes, rules};
pub use step::Step;

/// What a chain would do with a request or connection.
#[derive(Debug, Default)]
pub struct Prediction<'c> {
    /// Every filter, with its decision if the request gets that far.
    pub steps: Vec<(&'c FilterConfig, Step)>,
    /// The last filter that finds credentials.
    pub verifier: Option<&'c FilterConfig>,
    /// The limits that the request counts against.
    pub charges: Vec<Charge<'c>>,
    /// The policy that writes the response's CORS headers, and whether it allows the origin.
    pub cors: Option<(&'c Cors, bool)>,
}

/// A request's use of a `rate_limit` filter.
#[derive(Debug, Clone, Copy)]
pub struct Charge<'c> {
    /// The filter.
    pub filter: &'c FilterConfig,
    /// Its settings.
    pub settings: &'c RateLimit,
    /// The limits of the request's plan.
    pub quota: Quota,
    /// Identifies the filter, the plan and the key on all nodes, if the key is known.
    pub bucket: Option<u64>,
}

impl<'c> Prediction<'c> {
    /// Predicts the decisions of `chain`.
    pub fn new(chain: &[&'c FilterConfig], input: Input<'_>) -> Self {
        let last = input.request.and_then(|request| {
            chain
                .iter()
                .rposition(|it| login::has_credentials(it, request) != Some(false))
        });
        let mut prediction = Self {
            verifier: last.map(|index| chain[index]),
            ..Self::default()
        };
        let mut seen = Seen {
            input,
            earlier: &[],
            user: Some(None),
            user_source: None,
            token: Some(None),
        };
        let mut has_replied = false;
        for (index, &filter) in chain.iter().enumerate() {
            seen.earlier = &chain[..index];
            let step = match &filter.kind {
                _ if has_replied => None,
                FilterKind::ApiKey(_)
                | FilterKind::BasicAuth(_)
                | FilterKind::Jwt(_)
                | FilterKind::Oidc(_) => {
                    login::authenticate(&mut seen, filter, last == Some(index))
                }
                FilterKind::Authorize(settings) => authorize(settings, &seen),
                FilterKind::Cors(settings) => prediction.check_cors(settings, &seen),
                FilterKind::Fault(settings) => inject(settings, &seen),
                FilterKind::RateLimit(settings) => prediction.charge(filter, settings, &seen),
                FilterKind::Compress(_) | FilterKind::GrpcWeb(_) => Some(Step::Pass),
                FilterKind::ExtAuthz(_) | FilterKind::Wasm(_) => None,
            };
            has_replied |= matches!(step, Some(Step::Reply | Step::Deny { .. }));
            prediction
                .steps
                .push((filter, step.unwrap_or(Step::Unknown)));
        }
        prediction
    }

    fn check_cors(&mut self, settings: &'c Cors, seen: &Seen<'_>) -> Option<Step> {
        let request = seen.input.request?;
        if cors::is_preflight(request.method(), request.headers()) {
            return Some(match cors::check_preflight(settings, request.headers()) {
                Ok(_) => Step::Reply,
                Err(_) => Step::deny(403, "preflight denied by"),
            });
        }
        let is_allowed = match cors::check_origin(settings, request.headers()) {
            OriginCheck::Missing => return Some(Step::Pass),
            OriginCheck::NotAllowed => false,
            OriginCheck::Allowed(_) => true,
        };
        // The first filter is the last to see the response.
        self.cors.get_or_insert((settings, is_allowed));
        is_allowed.then_some(Step::Pass)
    }

    /// One request does not show whether a limit is exceeded.
    fn charge(
        &mut self,
        filter: &'c FilterConfig,
        settings: &'c RateLimit,
        seen: &Seen<'_>,
    ) -> Option<Step> {
        if settings.dry_run {
            return Some(Step::Pass);
        }
        let Some(plan) = rate_limit::select(settings, seen)? else {
            return Some(Step::Pass);
        };
        // It hashes no credentials, so it needs no secret.
        let hasher = KeyHasher::new(&[0; 16], &format!("{} {plan}", filter.id));
        let noted = || {
            let bucket = seen.input.request?.notes()?.bucket?;
            (bucket.parts == parts_id(&settings.by)).then(|| bucket.key ^ hasher.limit_id())
        };
        self.charges.push(Charge {
            filter,
            settings,
            quota: settings
                .plans
                .get(plan)
                .map_or(settings.quota, |it| it.quota),
            bucket: hasher.known_key(&settings.by, seen).or_else(noted),
        });
        None
    }
}

fn authorize(settings: &Authorize, seen: &Seen<'_>) -> Option<Step> {
    if settings.dry_run || policy::decide(settings, seen)?.is_none() {
        return Some(Step::Pass);
    }
    Some(Step::deny(403, "denied by"))
}

fn inject(settings: &Fault, seen: &Seen<'_>) -> Option<Step> {
    let now = seen.input.now;
    let is_active = fault::is_active(settings.expires_at(now), || now);
    if !and(Some(is_active), settings.conditions.as_ref(), |it| {
        seen.meets(it)
    })? {
        return Some(Step::Pass);
    }
    // Whether a delay is too long is up to the client.
    let abort = settings.abort?;
    let share = f64::from(abort.percent.millionths()) / f64::from(Percent::WHOLE);
    Some(Step::Abort(abort.status, share))
}
