//! Authenticates a sampled request. The identity that was verified stands in for its credentials.

use proxy_config::filter::credentials::{CredentialPolicy, Source};
use proxy_config::filter::{FilterConfig, FilterKind};
use serde_json::Value;

use super::input::{SampledRequest, Seen};
use super::step::Step;
use crate::facts::any;
use crate::{jwt, oidc};

fn policy(filter: &FilterConfig) -> Option<&CredentialPolicy> {
    match &filter.kind {
        FilterKind::ApiKey(settings) => Some(&settings.policy),
        FilterKind::BasicAuth(settings) => Some(&settings.policy),
        FilterKind::Jwt(settings) => Some(&settings.policy),
        _ => None,
    }
}

pub(super) fn has_credentials(filter: &FilterConfig, request: &dyn SampledRequest) -> Option<bool> {
    let has_any = |sources: &[Source]| any(sources.iter().map(|it| request.presents(it)));
    match filter.kind {
        FilterKind::Oidc(_) => has_any(&oidc::session_sources(&filter.id)),
        _ => policy(filter).map_or(Some(false), |it| has_any(&it.sources)),
    }
}

fn source<'a>(filter: &'a FilterConfig, request: &dyn SampledRequest) -> Option<&'a Source> {
    policy(filter)?
        .sources
        .iter()
        .find(|it| request.presents(it) == Some(true))
}

/// `is_last` is set if no later filter finds credentials, so that the notes are about these.
pub(super) fn authenticate<'a>(
    seen: &mut Seen<'a>,
    filter: &'a FilterConfig,
    is_last: bool,
) -> Option<Step> {
    if let Some(request) = seen.unedited()
        && has_credentials(filter, request) == Some(false)
    {
        return Some(match policy(filter) {
            Some(policy) if policy.is_optional => Step::Pass,
            Some(_) => Step::deny(401, "no credentials for"),
            // A browser would get a redirect instead of the 401, but not its page either.
            None => Step::deny(401, "no session for"),
        });
    }
    let has_token = matches!(filter.kind, FilterKind::Jwt(_) | FilterKind::Oidc(_));
    seen.user = None;
    seen.token = seen.token.filter(|_| !has_token);
    let (request, today) = (seen.unedited()?, seen.input.verifier.unwrap_or(filter));
    seen.user_source = source(filter, request);
    let notes = request
        .notes()
        .filter(|_| is_last && seen.user_source == source(today, request))?;
    let user = notes.user.as_deref();
    match (&today.kind, &filter.kind) {
        (FilterKind::ApiKey(old), FilterKind::ApiKey(new)) => {
            let key = old.keys.get(user?)?;
            let Some((name, _)) = new.keys.iter().find(|it| it.1 == key) else {
                return Some(Step::deny(401, "unknown API key for"));
            };
            seen.user = Some(Some(name.as_str()));
            None
        }
        (FilterKind::BasicAuth(old), FilterKind::BasicAuth(new)) => {
            let name = user.filter(|it| old.users.0.contains_key(*it))?;
            seen.user = Some(user);
            let is_removed = !new.users.0.contains_key(name);
            is_removed.then(|| Step::deny(401, "unknown user for"))
        }
        (FilterKind::Jwt(_), FilterKind::Jwt(new)) => {
            (seen.user, seen.token) = (user.map(Some), Some(Some(notes)));
            let issuer = notes.claim("iss")?.and_then(Value::as_str);
            let Some(provider) = jwt::provider_of(new, issuer) else {
                return Some(Step::deny(401, "wrong issuer for"));
            };
            let is_wrong = !jwt::allows_audience(&new.providers[provider], notes.claim("aud")?);
            is_wrong.then(|| Step::deny(401, "wrong audience for"))
        }
        (FilterKind::Oidc(old), FilterKind::Oidc(new)) => {
            // Other settings may bring other claims with the next login.
            (seen.user, seen.token) = (user.map(Some), (old == new).then_some(Some(notes)));
            None
        }
        _ => None,
    }
}
