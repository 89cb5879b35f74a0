//! What one chain of filters lacks of the protection of another.

use std::iter::successors;

use proxy_config::Conditions;
use proxy_config::filter::FilterSpec;
use proxy_config::filter::authorize::Rule;

use super::examples::Example;
use super::findings::{Gap, added};
use super::terms::{FAILS_OPEN, Terms};

/// A filter that has a bearing on access.
#[derive(PartialEq)]
pub(super) struct Guard {
    pub(super) name: String,
    pub(super) type_name: &'static str,
    terms: Terms,
}

impl Guard {
    pub(super) fn all(specs: &[FilterSpec]) -> Vec<Self> {
        let named = specs.iter().zip(FilterSpec::names(specs));
        named
            .filter_map(|(spec, name)| {
                Some(Self {
                    name,
                    type_name: spec.types().next()?,
                    terms: Terms::of(spec)?,
                })
            })
            .collect()
    }

    /// Its enforced rules, and their exceptions.
    pub(super) fn rules(&self) -> impl Iterator<Item = &Rule> {
        let rules = self.terms.allow.iter().flatten().chain(&self.terms.deny);
        rules.flat_map(|rule| successors(Some(rule), |it| it.unless.as_deref()))
    }

    /// Unlike the other filters, `cors` opens access by being added.
    pub(super) fn is_cors(&self) -> bool {
        self.type_name == "cors"
    }

    pub(super) fn reads_host(&self) -> bool {
        self.rules().flat_map(|it| &it.request).any(reads_host)
    }

    pub(super) fn denies(&self, example: &Example<'_>) -> bool {
        let meets = |rules: &[Rule]| rules.iter().any(|it| example.meets(it));
        meets(&self.terms.deny) || self.terms.allow.as_deref().is_some_and(|it| !meets(it))
    }

    /// Whether it is known to reject anonymous requests.
    pub(super) fn authenticates(&self) -> bool {
        self.terms.needs.is_some() && !self.terms.is_optional && !self.terms.is_plugin
    }

    /// What it opens by replacing a filter of another type.
    fn gaps_in_place_of(&self, old: &Self) -> Vec<Gap> {
        let mut gaps = self.gaps_since(&old.terms);
        gaps.retain(|it| !it.is_grant);
        let text = format!(
            "now accepts the users of filter {} instead of {}",
            self.name, old.name
        );
        // An external service may also have decided what each user may do.
        gaps.push(Gap::lost(old.type_name, text).granted_if(old.type_name != "ext_authz"));
        gaps
    }

    fn gaps_since(&self, old: &Terms) -> Vec<Gap> {
        let (name, new) = (&self.name, &self.terms);
        let waivers = added(&old.waivers, &new.waivers);
        let mut gaps = Vec::from_iter(
            waivers.map(|it| Gap::lost(self.type_name, format!("{it} (filter {name})"))),
        );
        if let Some(needs) = new
            .needs
            .as_ref()
            .filter(|_| new.is_optional && !old.is_optional)
        {
            let text = format!("no longer needs {needs} (filter {name} is optional)");
            gaps.push(Gap::lost(OPTIONAL, text));
        }
        let checked_all = old.audience_checks.values().all(|it| *it);
        for (issuer, is_checked) in &new.audience_checks {
            if !is_checked && *old.audience_checks.get(issuer).unwrap_or(&checked_all) {
                let text =
                    format!("now accepts tokens of {issuer} for any audience (filter {name})");
                gaps.push(Gap::lost(self.type_name, text));
            }
        }
        let callers = Vec::from_iter(new.callers.difference(&old.callers).map(String::as_str));
        if !callers.is_empty() {
            let mut listed = callers[..callers.len().min(CALLERS_LISTED_MAX)].join(", ");
            if callers.len() > CALLERS_LISTED_MAX {
                listed += &format!(" and {} more", callers.len() - CALLERS_LISTED_MAX);
            }
            gaps.push(Gap::grant(
                self.type_name,
                format!("now accepts {listed} (filter {name})"),
            ));
        }
        gaps
    }
}

/// Whether the conditions test the request's host, or a header that a listener derives from it.
pub(super) fn reads_host(conditions: &Conditions) -> bool {
    let headers = conditions.headers.iter().map(|it| &*it.name);
    let mut names = headers.chain(conditions.parts.iter().map(|it| it.name.as_str()));
    names.any(|it| it.ends_with("host") || matches!(it, ":authority" | "forwarded"))
}

/// The topic of a filter that has become optional.
pub(super) const OPTIONAL: &str = "optional";
const CALLERS_LISTED_MAX: usize = 16;

/// What the chain `new` accepts and `old` did not, apart from `authorize` rules. Filters are paired
/// by what they do, not by name or position. `fate` words why a filter no longer runs.
pub(super) fn chain_gaps(
    old: &[&Guard],
    new: &[&Guard],
    fate: impl Fn(&Guard) -> &'static str,
) -> Vec<Gap> {
    let lacks = |chain: &[&Guard], guard: &Guard| chain.iter().all(|it| it.terms != guard.terms);
    let mut fresh = Vec::from_iter(new.iter().copied().filter(|it| lacks(old, it)));
    let (mut gaps, mut gone) = (Vec::new(), Vec::new());
    for guard in old.iter().copied().filter(|it| lacks(new, it)) {
        let closest = (0..fresh.len())
            .filter(|at| {
                fresh[*at].type_name == guard.type_name
                    && fresh[*at].terms.needs == guard.terms.needs
            })
            .map(|at| (at, fresh[at].gaps_since(&guard.terms)))
            .min_by_key(|(_, found)| (found.iter().any(|it| !it.is_grant), found.len()));
        match closest {
            Some((at, found)) => {
                fresh.remove(at);
                gaps.extend(found);
            }
            None => gone.push(guard),
        }
    }
    for guard in gone.into_iter().filter(|it| !it.terms.is_optional) {
        let (name, Some(needs)) = (&guard.name, &guard.terms.needs) else {
            continue;
        };
        let replaces = |it: &&Guard| {
            it.authenticates() && it.terms.waivers.iter().all(|text| text != FAILS_OPEN)
        };
        match fresh.iter().position(replaces) {
            Some(at) => gaps.extend(fresh.remove(at).gaps_in_place_of(guard)),
            None => gaps.push(Gap::lost(
                guard.type_name,
                format!("no longer needs {needs} (filter {name} {})", fate(guard)),
            )),
        }
    }
    for guard in fresh.iter().filter(|it| it.is_cors()) {
        gaps.extend(guard.gaps_since(&Terms::default()));
    }
    gaps
}

/// The identity headers that clients can now set. A renamed one counts only if a rule still reads
/// it. `new` includes skipped filters, whose headers are still removed.
pub(super) fn header_gaps(old: &[&Guard], new: &[&Guard]) -> Vec<Gap> {
    let names = |chain: &[&Guard]| -> Vec<String> {
        chain
            .iter()
            .flat_map(|it| &it.terms.headers)
            .map(|it| it.as_str().to_owned())
            .collect()
    };
    let (before, after) = (names(old), names(new));
    let is_renamed = added(&before, &after).next().is_some();
    let is_read = |name: &str| {
        let conditions = new
            .iter()
            .flat_map(|it| it.rules())
            .filter_map(|it| it.request.as_ref());
        conditions
            .flat_map(|it| &it.headers)
            .any(|it| *it.name == *name)
    };
    let is_covered = |name: &str| {
        after
            .iter()
            .filter_map(|it| it.strip_suffix('*'))
            .any(|it| name.starts_with(it))
    };
    added(&after, &before)
        .filter(|it| !is_covered(it) && (!is_renamed || is_read(it)))
        .map(|it| {
            Gap::lost(
                "header",
                format!("clients can now set the identity header {it}"),
            )
        })
        .collect()
}
