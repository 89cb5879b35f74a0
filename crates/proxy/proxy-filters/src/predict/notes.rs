//! What the traffic sample keeps of the filters' work on a request. It holds no credentials.

use std::iter::successors;
use std::sync::Arc;

use proxy_config::filter::FilterKind;
use proxy_config::filter::authorize::Rule;
use proxy_config::filter::jwt::find_claim;
use serde_json::Value;

use crate::api::log::{BucketKey, FilterLog};
use crate::api::request::Claims;
use crate::withheld;

/// The limit for each of the user, the names of all claims, and the kept values.
const BYTES_MAX: usize = 512;

/// What the filters found out about one request.
#[derive(Debug, Clone, Default)]
pub struct Notes {
    pub(super) user: Option<Arc<str>>,
    pub(super) bucket: Option<BucketKey>,
    /// See [`FilterLog::had_cors_headers`].
    pub had_cors_headers: Option<bool>,
    /// `None` without a token, or if they are too long.
    claim_names: Option<Vec<String>>,
    /// The issuer, the audience, and the claims that rules compare with values in the config.
    claims: Vec<(String, Value)>,
}

impl Notes {
    /// The notes on a request that has passed `chain`.
    pub fn new<'a>(
        log: &FilterLog,
        claims: Option<&Claims>,
        chain: impl Iterator<Item = &'a FilterKind>,
    ) -> Self {
        let mut notes = Self {
            user: log.user.clone().filter(|it| it.len() <= BYTES_MAX),
            bucket: log.bucket,
            had_cors_headers: log.had_cors_headers,
            ..Self::default()
        };
        let Some(claims) = claims else {
            return notes;
        };
        let names = || {
            claims
                .keys()
                .map(String::as_str)
                .chain(withheld::names(claims))
        };
        if names().map(str::len).sum::<usize>() <= BYTES_MAX {
            notes.claim_names = Some(names().map(str::to_owned).collect());
        }
        let compared = chain
            .flat_map(rules)
            .flat_map(|rule| successors(Some(rule), |it| it.unless.as_deref()))
            .flat_map(|rule| rule.claims.iter().map(|it| &*it.name));
        let mut capacity = BYTES_MAX;
        for name in ["iss", "aud"].into_iter().chain(compared) {
            if notes.claim(name).is_none()
                && let Some(value) = find_claim(claims, name)
                && let Some(rest) = capacity.checked_sub(name.len() + value.to_string().len())
            {
                capacity = rest;
                notes.claims.push((name.to_owned(), value.clone()));
            }
        }
        notes
    }

    /// `None` if it is unknown.
    pub(super) fn claim(&self, name: &str) -> Option<Option<&Value>> {
        if let Some((_, value)) = self.claims.iter().find(|it| it.0 == name) {
            return Some(Some(value));
        }
        let mut names = self.claim_names.as_ref()?.iter();
        (!names.any(|it| withheld::selects(name, it))).then_some(None)
    }
}

/// The rules of a filter, without their exceptions.
pub fn rules(filter: &FilterKind) -> Vec<&Rule> {
    match filter {
        FilterKind::Authorize(settings) => {
            let named = settings.deny.iter().chain(settings.allow.iter().flatten());
            named.map(|it| &it.rule).collect()
        }
        FilterKind::RateLimit(settings) => settings
            .plans
            .iter()
            .filter_map(|it| it.rule.as_ref())
            .collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_claim_that_no_rule_compares_is_known_only_to_exist() {
        let claims = json!({"iss": "id", "session": {"token": "hunter2"}});
        let notes = Notes::new(
            &FilterLog::default(),
            claims.as_object(),
            std::iter::empty(),
        );
        assert!(!format!("{notes:?}").contains("hunter2"));
        assert_eq!(notes.claim("iss"), Some(Some(&json!("id"))));
        assert_eq!(notes.claim("session.token"), None);
        assert_eq!(notes.claim("sessions"), Some(None));
    }
}
