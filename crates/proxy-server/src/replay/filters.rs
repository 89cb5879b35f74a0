//! Predicts the decisions of filters from their settings. No filter runs, because the sample has no
//! credentials, and a filter may call a server.

use std::sync::Arc;

use mesh_report::report::Outcome;
use proxy_config::compiled::Percent;
use proxy_config::filter::authorize::{Authorize, NamedRule, Rule};
use proxy_config::filter::cors::Cors;
use proxy_config::filter::credentials::{CredentialPolicy, Source};
use proxy_config::filter::fault::Fault;
use proxy_config::filter::{FilterConfig, FilterKind};

use super::request::{ReplayedRequest, all, any, not};
use super::trace::{End, Failure, Scope, Trace};
use crate::sample::redacted::{Field, SCHEMES};

/// Passes a request, or a connection, through `filters`. Returns a successful reply of one of them.
pub(super) fn pass<'a>(
    trace: &mut Trace<'a>,
    filters: impl Iterator<Item = &'a Arc<FilterConfig>>,
    request: Option<&ReplayedRequest<'_>>,
) -> Result<Option<End<'a>>, Failure> {
    let mut earlier = Vec::new();
    for filter in filters {
        let input = Input {
            trace,
            request,
            earlier: &earlier,
        };
        let denial = |status, reason| {
            let text = format!("{reason} filter {}", filter.id);
            match request {
                Some(_) => Failure::status(status, &text),
                None => Failure::new(Outcome::ClientError, Scope::Request, text),
            }
        };
        match input.predict(&filter.kind) {
            Prediction::Pass => {}
            Prediction::Unknown => trace.undecided_filters.push(filter),
            Prediction::Reply => return Ok(Some(End::Respond(200))),
            Prediction::Deny(status, reason) => return Err(denial(status, reason)),
            Prediction::Abort(status, share) => {
                let passed = 1.0 - trace.aborted.as_ref().map_or(0.0, |(share, _)| *share);
                trace.aborted = Some((1.0 - passed * (1.0 - share), denial(status, "injected by")));
            }
        }
        earlier.push(&filter.kind);
    }
    Ok(None)
}

enum Prediction {
    Pass,
    Unknown,
    Reply,
    Deny(u16, &'static str),
    Abort(u16, f64),
}

/// What one filter gets to see.
struct Input<'a> {
    trace: &'a Trace<'a>,
    request: Option<&'a ReplayedRequest<'a>>,
    earlier: &'a [&'a FilterKind],
}

impl Input<'_> {
    fn predict(&self, filter: &FilterKind) -> Prediction {
        let known = match filter {
            FilterKind::ApiKey(settings) => self.authenticate(&settings.policy),
            FilterKind::BasicAuth(settings) => self.authenticate(&settings.policy),
            FilterKind::Jwt(settings) => self.authenticate(&settings.policy),
            FilterKind::Oidc(_) => self.require_cookie(),
            FilterKind::Authorize(settings) => self.authorize(settings),
            FilterKind::Cors(settings) => self.cors(settings),
            FilterKind::Fault(settings) => self.fault(settings),
            FilterKind::RateLimit(settings) => {
                let client = self.request.and_then(|it| it.view.client);
                let is_exempt = client.is_some_and(|it| settings.exempt.contains(it));
                (settings.dry_run || is_exempt).then_some(Prediction::Pass)
            }
            FilterKind::Compress(_) | FilterKind::GrpcWeb(_) => Some(Prediction::Pass),
            FilterKind::ExtAuthz(_) | FilterKind::Wasm(_) => None,
        };
        known.unwrap_or(Prediction::Unknown)
    }

    /// The request, unless an earlier filter may have edited any part of it.
    fn unedited(&self) -> Option<&ReplayedRequest<'_>> {
        let edits = |it: &&FilterKind| matches!(it, FilterKind::ExtAuthz(_) | FilterKind::Wasm(_));
        self.request.filter(|_| !self.earlier.iter().any(edits))
    }

    fn authenticate(&self, policy: &CredentialPolicy) -> Option<Prediction> {
        let redacted = &self.unedited()?.sampled.redacted;
        let is_presented = |source: &Source| match source {
            Source::Header { name, prefix }
                if name == "authorization" && SCHEMES.contains(&&**prefix) =>
            {
                redacted.has(Field::Scheme(prefix))
            }
            Source::Header { name, .. } => {
                let name = name.as_str();
                let spellings = [name, &name.replace('-', "_"), &name.replace('_', "-")];
                any(spellings.map(|name| redacted.has(Field::Header(name))))
            }
            Source::Query(name) => redacted.has(Field::Query(name)),
            Source::Cookie(name) => redacted.has(Field::Cookie(name)),
        };
        match any(policy.sources.iter().map(is_presented))? {
            true => None,
            false if policy.is_optional => Some(Prediction::Pass),
            false => Some(Prediction::Deny(401, "no credentials for")),
        }
    }

    /// A browser would get a redirect instead of the 401, but not its page either.
    fn require_cookie(&self) -> Option<Prediction> {
        let has_cookie = self
            .unedited()?
            .sampled
            .redacted
            .has(Field::Header("cookie"))?;
        (!has_cookie).then_some(Prediction::Deny(401, "no session for"))
    }

    fn authorize(&self, settings: &Authorize) -> Option<Prediction> {
        let any_of = |rules: &[NamedRule]| any(rules.iter().map(|it| self.matches(&it.rule)));
        let is_listed = settings.allow.as_deref().map_or(Some(true), any_of);
        Some(
            match settings.dry_run || all([not(any_of(&settings.deny)), is_listed])? {
                true => Prediction::Pass,
                false => Prediction::Deny(403, "denied by"),
            },
        )
    }

    fn matches(&self, rule: &Rule) -> Option<bool> {
        let Rule {
            client_ips,
            identities,
            claims,
            request,
            unless,
        } = rule;
        let (shape, listener) = (self.trace.shape, self.trace.listener);
        let client = self
            .request
            .map_or(Some(shape.ends.peer), |it| it.view.client);
        let verifies_clients = listener
            .and_then(|it| it.tls.as_ref()?.client.as_ref())
            .is_some();
        let verifies_tokens = self
            .earlier
            .iter()
            .any(|it| matches!(it, FilterKind::Jwt(_) | FilterKind::Oidc(_)));
        // Identities and claims are not sampled, but there are none unless they are verified.
        let unsampled =
            |is_needed: bool, is_verified: bool| (!is_needed || !is_verified).then_some(!is_needed);
        let is_set_earlier = |name: &str| self.earlier.iter().any(|it| it.vouches_for(name));
        all([
            client_ips
                .as_ref()
                .map_or(Some(true), |set| Some(set.contains(client?))),
            unsampled(identities.is_some(), verifies_clients),
            unsampled(!claims.is_empty(), verifies_tokens),
            request.as_ref().map_or(Some(true), |conditions| {
                let is_known = !conditions.headers.iter().any(|it| is_set_earlier(&it.name));
                self.unedited()?
                    .matches(conditions)
                    .ok()
                    .filter(|_| is_known)
            }),
            unless
                .as_ref()
                .map_or(Some(true), |it| not(self.matches(it))),
        ])
    }

    fn cors(&self, settings: &Cors) -> Option<Prediction> {
        let view = self.request?.view;
        let Some(origin) = view.headers.value("origin") else {
            return Some(Prediction::Pass);
        };
        let method = view.headers.value("access-control-request-method");
        let Some(method) = method.filter(|_| view.method == "OPTIONS") else {
            // The request is served in any case, but a browser may hide the response.
            return settings.allows_origin(&origin).then_some(Prediction::Pass);
        };
        let names = view
            .headers
            .value("access-control-request-headers")
            .unwrap_or_default();
        let mut names = names.split(',').map(str::trim).filter(|it| !it.is_empty());
        let is_allowed = settings.allows_origin(&origin)
            && settings.methods.allows(method.as_bytes())
            && names.all(|name| settings.headers.allows(name.as_bytes()));
        Some(match is_allowed {
            true => Prediction::Reply,
            false => Prediction::Deny(403, "preflight denied by"),
        })
    }

    fn fault(&self, settings: &Fault) -> Option<Prediction> {
        let now = self.trace.node.now();
        let is_active = settings.expires_at(now).is_none_or(|end| now < end);
        let conditions = settings.conditions.as_ref();
        if !is_active || !conditions.map_or(Some(true), |it| self.unedited()?.matches(it).ok())? {
            return Some(Prediction::Pass);
        }
        // Whether a delay is too long is up to the client.
        let abort = settings.abort?;
        let share = f64::from(abort.percent.millionths()) / f64::from(Percent::WHOLE);
        Some(Prediction::Abort(abort.status, share))
    }
}
