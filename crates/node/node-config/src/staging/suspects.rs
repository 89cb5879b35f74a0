//! Finds the parts of a change that late failures of requests may be blamed on.
//!
//! A revert undoes the whole version, and clients can make requests and instances fail. So a version
//! is reverted only if it edits nothing but upstreams: any other edit may be a new protection, a
//! tighter limit or a rotation.

use std::collections::BTreeSet;

use proxy_config::resource::{EndpointSpec, Spec};
use proxy_config::{ConfigSet, implicit_endpoint};
use rollout::{Series, Suspects};

/// The record is written every second. Further clusters are not suspected.
const REPLACED_MAX: usize = 64;

pub(super) fn find(before: &ConfigSet, after: &ConfigSet) -> Suspects {
    let mut found = Suspects::default();
    let (mut removed, mut added) = (
        dropped_addresses(before, after),
        dropped_addresses(after, before),
    );
    for id in after.changed_since(before) {
        let (old, new) = (before.resource(&id), after.resource(&id));
        if old
            .zip(new)
            .is_some_and(|(old, new)| old.metadata.nodes != new.metadata.nodes)
        {
            return protected();
        }
        match (old.map(|it| &it.spec), new.map(|it| &it.spec)) {
            (Some(Spec::Cluster(old)), Some(Spec::Cluster(new))) if old.tls != new.tls => {
                return protected();
            }
            (None, Some(Spec::Cluster(new))) if new.tls.is_some() => return protected(),
            (Some(Spec::Cluster(old)), Some(Spec::Cluster(new))) => {
                if old.endpoints != new.endpoints && !overlap(&old.endpoints, &new.endpoints) {
                    let key = format!("{}/{}", id.name.namespace, id.name.name);
                    found.replaced.push(Series::Cluster(key));
                }
            }
            (Some(Spec::Cluster(old)), None) => removed.extend_from_slice(&old.endpoints),
            (None, Some(Spec::Cluster(new))) => added.extend_from_slice(&new.endpoints),
            (None, Some(Spec::Service(_)))
            | (Some(Spec::KeyPolicy(_)), None)
            | (_, Some(Spec::RolloutPolicy(_) | Spec::KeyPolicy(_))) => {}
            (Some(old), Some(new)) if without_suspects(old, new, &mut found) == *old => {}
            _ => return protected(),
        }
    }
    // A renamed cluster is the same upstream.
    found.edits_targets &= !overlap(&removed, &added);
    found.replaced.truncate(REPLACED_MAX);
    found
}

/// The addresses that the changed resources forward to in `own`, but not in `other`.
fn dropped_addresses(own: &ConfigSet, other: &ConfigSet) -> Vec<EndpointSpec> {
    let [used, kept] = [own, other].map(|set| {
        let changed = own.changed_since(other).filter_map(|id| set.resource(&id));
        BTreeSet::from_iter(changed.flat_map(|it| it.implicit_clusters()))
    });
    used.difference(&kept)
        .filter_map(|id| implicit_endpoint(&id.name.name))
        .map(EndpointSpec::Address)
        .collect()
}

fn protected() -> Suspects {
    Suspects {
        may_protect: true,
        ..Suspects::default()
    }
}

fn overlap(old: &[EndpointSpec], new: &[EndpointSpec]) -> bool {
    let addresses = BTreeSet::from_iter(old.iter().map(|it| it.address().to_string()));
    new.iter()
        .any(|it| addresses.contains(&it.address().to_string()))
}

/// `new` with the targets of `old`. Their differences are added to `found`.
fn without_suspects(old: &Spec, new: &Spec, found: &mut Suspects) -> Spec {
    let mut rest = new.clone();
    match (old, &mut rest) {
        (Spec::Listener(old), Spec::Listener(new)) => {
            found.edits_targets |= restore(&old.to, &mut new.to);
        }
        (Spec::VirtualHost(old), Spec::VirtualHost(new)) => {
            for (old, new) in old.routes.iter().zip(new.routes.iter_mut()) {
                found.edits_targets |= restore(&old.to, &mut new.to);
            }
        }
        _ => {}
    }
    rest
}

/// Returns whether the values differed.
fn restore<T: Clone + PartialEq>(old: &T, new: &mut T) -> bool {
    std::mem::replace(new, old.clone()) != *old
}

#[cfg(test)]
mod tests {
    use proxy_config::parse_documents;

    use super::*;

    const CONFIG: &str = "{kind: Cluster, name: app, endpoints: ['10.0.0.1:80']}
---
{kind: VirtualHost, name: api, domains: [api.test], routes: [{to: app}], filters: [{rate_limit:
  {requests: 120, per: 1m, by: user, plans: [{name: partner, users: [acme], requests: 600}]}}]}";

    fn after(edits: &[(&str, &str)]) -> Suspects {
        let parse = |text: &str| ConfigSet::from_iter(parse_documents("test", text).unwrap());
        let edited = edits
            .iter()
            .fold(CONFIG.to_owned(), |text, it| text.replace(it.0, it.1));
        find(&parse(CONFIG), &parse(&edited))
    }

    #[test]
    fn only_other_upstreams_are_suspects() {
        assert!(after(&[("to: app", "to: other")]).edits_targets);
        assert_eq!(after(&[(":80", ":81")]).replaced.len(), 1);
        assert_eq!(after(&[("app", "renamed")]), Suspects::default());
        assert_eq!(
            after(&[(":80'", ":80', '10.0.0.2:80'")]),
            Suspects::default()
        );
    }

    #[test]
    fn an_address_is_a_suspect_unless_it_replaces_its_own_cluster() {
        let cluster = CONFIG.lines().next().unwrap();
        assert!(after(&[(cluster, ""), ("to: app", "to: '10.0.0.1:81'")]).edits_targets);
        assert_eq!(
            after(&[(cluster, ""), ("to: app", "to: '10.0.0.1:80'")]),
            Suspects::default()
        );
    }

    #[test]
    fn a_version_with_a_new_protection_has_no_suspects() {
        for protection in [
            ("1m", "1h"),
            ("acme", "acne"),
            ("---", "---\n{kind: Settings, name: api, env: {A: b}}\n---"),
            (":80']", ":443'], tls: {sni: app.test}"),
            (
                "---",
                "---\n{kind: Secret, name: db, values: {password: new}}\n---",
            ),
            (
                "to: app",
                "to: app, filters: [{rate_limit: {requests: 1, per: 1s}}]",
            ),
            (
                "plans: [",
                "plans: [{name: slow, users: [bot], requests: 1}, ",
            ),
            (
                "routes: [",
                "routes: [{match: {path: /a}, respond: {status: 403}}, ",
            ),
        ] {
            assert_eq!(after(&[protection, ("10.0.0.1", "10.0.0.2")]), protected());
        }
    }
}
