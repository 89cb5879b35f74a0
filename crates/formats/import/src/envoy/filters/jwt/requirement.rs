//! JWT requirements: one provider, any of several, or all of several.

use serde_json::{Value, json};

use super::provider::{Provider, Providers};
use crate::envoy::filters::filter::Filter;
use crate::envoy::read::{Lost, Read, extend, lost};
use crate::envoy::settings::{text, texts};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::{unique, without_defaults};

/// The providers of which one must verify the token.
#[derive(Default)]
struct Choice {
    issuers: Vec<Value>,
    handling: Vec<Value>,
    is_optional: bool,
}

/// The filters that enforce a requirement, or that deny all requests if it cannot be converted.
pub(super) fn convert(requirement: Field<'_>, providers: &Providers<'_>) -> Vec<Filter> {
    let mut filters = all_of(requirement, providers).unwrap_or_else(|Lost| {
        requirement.same();
        vec![Filter::denial("jwt_authn")]
    });
    // A filter removes its token, which a later one may need.
    for index in 1..filters.len() {
        let (earlier, later) = filters.split_at_mut(index);
        let settings = &mut earlier[index - 1].settings;
        if later
            .iter()
            .any(|it| it.settings["from"] == settings["from"])
        {
            settings["forward"] = json!(true);
        }
    }
    let filters = filters.into_iter();
    filters.map(|filter| filter.checked(requirement)).collect()
}

fn all_of(requirement: Field<'_>, providers: &Providers<'_>) -> Result<Vec<Filter>, Lost> {
    if let Some(all) = requirement.get("requires_all") {
        let parts = all.list("requirements").into_iter();
        let parts: Result<Vec<_>, _> = parts.map(|it| all_of(it, providers)).collect();
        return Ok(parts?.concat());
    }
    if requirement.entries().is_empty() {
        return Ok(Vec::new());
    }
    let mut choice = Choice::default();
    choice.read(requirement, providers)?;
    // By itself, `allow_missing` verifies a token of any provider.
    if choice.issuers.is_empty() && choice.is_optional {
        for provider in providers.all() {
            choice.add(provider, None)?;
        }
    }
    Ok(vec![choice.into_filter(requirement)?])
}

impl Choice {
    fn read(&mut self, requirement: Field<'_>, providers: &Providers<'_>) -> Result<(), Lost> {
        let with_audiences = requirement.get("provider_and_audiences");
        if let Some(name) = text(with_audiences.unwrap_or(requirement), "provider_name") {
            let Some(provider) = providers.named(name) else {
                requirement.invalid("there is no such provider", "add it to `providers`");
                return Err(Lost);
            };
            self.add(provider, with_audiences.map(|it| texts(it, "audiences")))
        } else if let Some(any) = requirement.get("requires_any") {
            let mut parts = any.list("requirements").into_iter();
            parts.try_for_each(|part| self.read(part, providers))
        } else if requirement.has("allow_missing") {
            requirement.same();
            self.is_optional = true;
            Ok(())
        } else if requirement.has("allow_missing_or_failed") {
            let why = "a request without a token passes, but one with an invalid token gets a 401; \
                       remove the filter if the upstream verifies tokens";
            requirement.dropped(Impact::Routing, why);
            self.is_optional = true;
            Ok(())
        } else {
            let why = "all requests are denied, because Skein cannot express this requirement; \
                       require any of several providers, or all of such groups";
            Err(lost(requirement, Impact::Security, why))
        }
    }

    fn add(&mut self, provider: &Provider<'_>, audiences: Option<Vec<&str>>) -> Result<(), Lost> {
        let mut issuer = provider.issuer.clone()?;
        if let Some(audiences) = audiences {
            issuer["audiences"] = json!(audiences);
        }
        self.issuers.push(without_defaults(issuer));
        self.handling.push(provider.handling.clone());
        Ok(())
    }

    fn into_filter(self, origin: Field<'_>) -> Result<Filter, Lost> {
        let Ok([handling]) = <[Value; 1]>::try_from(unique(self.handling)) else {
            let why = "all requests are denied, because one filter treats the tokens of all its \
                       providers alike; give them the same settings apart from issuer, audiences \
                       and keys";
            return Err(lost(origin, Impact::Security, why));
        };
        let mut issuers = unique(self.issuers);
        let mut settings = match issuers.len() {
            1 => issuers.remove(0),
            _ => json!({"providers": issuers}),
        };
        extend(&mut settings, handling);
        settings["optional"] = json!(self.is_optional);
        Ok(Filter::new("jwt", without_defaults(settings)))
    }
}
