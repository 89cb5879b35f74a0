//! Routes examples through one site before and after a change, and reports those that gain access.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use proxy_config::filter::authorize::Rule;
use proxy_config::{Conditions, NetworkSet};
use sha2::{Digest, Sha256};

use super::clients::{Client, clients};
use super::examples::{Example, Head, heads, regex_count, request_methods};
use super::filters::{Guard, OPTIONAL};
use super::findings::{CONDITIONS_PER_STEP, Findings, Gap};
use super::paths::{ACME_PATH, head, paths};
use super::scope::{may_match, scope};
use super::sites::Sites;
use super::upstream::Upstream;
use super::ways::{Place, Way, path_text};

/// Formatting and hashing this much of an id counts as one step.
const BYTES_PER_STEP: usize = 128;

/// Where the traffic for one host arrives before and after.
pub(super) struct Comparison<'a> {
    pub(super) before: &'a Sites<'a>,
    pub(super) old: Option<Place<'a>>,
    pub(super) new: Place<'a>,
    /// Where the site was served before, on any listener and node.
    pub(super) former: Vec<Place<'a>>,
    /// The old site is deleted, so it matters only if its upstreams are still reached.
    pub(super) is_retired: bool,
    /// Only a wildcard matched the host before. Its site too matters only if the new one reaches its
    /// upstreams, or if it redirected to HTTPS.
    pub(super) is_new_host: bool,
    pub(super) host: String,
    /// The domains that share the result. The first is the start of each subject.
    pub(super) labels: Vec<String>,
}

/// The conditions that distinguish requests at some places.
#[derive(Default)]
struct Criteria<'a> {
    routes: Vec<&'a Conditions>,
    /// Each rule, with the conditions of its route if it belongs to one.
    rules: Vec<(&'a Rule, Option<&'a Conditions>)>,
}

impl<'a> Criteria<'a> {
    fn of(places: impl IntoIterator<Item = Place<'a>>) -> Self {
        let mut all = Self::default();
        for place in places {
            all.rules.extend(
                place
                    .inherited()
                    .flat_map(Guard::rules)
                    .map(|it| (it, None)),
            );
            for way in place.ways() {
                all.routes.push(way.conditions());
                let rules = way.own_guards().iter().flat_map(Guard::rules);
                all.rules
                    .extend(rules.map(|it| (it, Some(way.conditions()))));
            }
        }
        all
    }

    fn for_path(&self, path: &str) -> Self {
        let applies = |it: Option<&Conditions>| it.is_none_or(|it| it.path.matches(path));
        Self {
            routes: self
                .routes
                .iter()
                .copied()
                .filter(|it| it.path.matches(path))
                .collect(),
            rules: self
                .rules
                .iter()
                .copied()
                .filter(|(rule, route)| applies(*route) && applies(rule.request.as_ref()))
                .collect(),
        }
    }

    fn conditions(&self) -> Vec<&'a Conditions> {
        let of_rules = self.rules.iter().filter_map(|it| it.0.request.as_ref());
        self.routes.iter().copied().chain(of_rules).collect()
    }

    fn ranges(&self) -> Vec<&'a NetworkSet> {
        let of_rules = self.rules.iter().filter_map(|it| it.0.client_ips.as_ref());
        self.routes
            .iter()
            .filter_map(|it| it.client_ips.as_ref())
            .chain(of_rules)
            .collect()
    }

    fn key(&self) -> (Vec<*const Conditions>, Vec<*const Rule>) {
        let routes = self.routes.iter().map(|it| std::ptr::from_ref(*it));
        let rules = self.rules.iter().map(|it| std::ptr::from_ref(it.0));
        (routes.collect(), rules.collect())
    }

    fn steps(&self) -> usize {
        (self.routes.len() + self.rules.len()) / CONDITIONS_PER_STEP
    }
}

/// What to combine with each path to which the same criteria apply.
struct Variants {
    methods: Vec<String>,
    heads: Vec<Head>,
    /// The cost of routing one example.
    steps: usize,
}

#[derive(Default)]
struct Memo {
    /// By the indexes of the old and the new route.
    gaps: BTreeMap<(Option<usize>, usize), Vec<Gap>>,
    bounds: BTreeMap<(Option<usize>, usize), String>,
    /// By the index of a new route, whether the old site reached one of its upstreams.
    is_reached: BTreeMap<usize, bool>,
    /// The callers that each route now admits for the current path and method.
    admitted: BTreeSet<(usize, BTreeSet<String>)>,
}

impl<'a> Comparison<'a> {
    /// Returns `None` at the limit of work.
    pub(super) fn run(&self, findings: &mut Findings) -> Option<()> {
        let scope = || scope(self.before, self.old, self.new);
        let Some(scope) = self.may_open().then(scope).flatten() else {
            return Some(());
        };
        let mut old = Criteria::of(self.old.into_iter().chain(self.former.iter().copied()));
        let mut new = Criteria::of([self.new]);
        findings.spend(old.steps() + new.steps())?;
        old.routes.retain(|it| may_match(it, scope));
        new.routes.retain(|it| may_match(it, scope));
        let paths = paths(
            &[old.conditions(), new.conditions()].concat(),
            scope,
            findings,
        )?;
        old.routes.retain(|it| !it.is_path_only());
        new.routes.retain(|it| !it.is_path_only());
        let mut memo = Memo::default();
        let mut known_clients = BTreeMap::<Vec<*const NetworkSet>, Vec<Client>>::new();
        let mut known_variants = BTreeMap::<_, Variants>::new();
        for path in &paths {
            findings.spend(old.steps() + new.steps())?;
            let (old, new) = (old.for_path(path), new.for_path(path));
            let (before, after) = (old.ranges(), new.ranges());
            let key = Vec::from_iter(
                before
                    .iter()
                    .chain(&after)
                    .map(|it| std::ptr::from_ref(*it)),
            );
            if !known_clients.contains_key(&key) {
                let ranges: usize = before
                    .iter()
                    .chain(&after)
                    .map(|it| it.networks().len())
                    .sum();
                findings.spend(ranges * key.len() / CONDITIONS_PER_STEP)?;
            }
            let clients: &[Client] = known_clients
                .entry(key)
                .or_insert_with(|| clients(&before, &after));
            let variants: &Variants = match known_variants.entry((old.key(), new.key())) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(self.variants(&old, &new, findings)?),
            };
            for method in &variants.methods {
                memo.admitted.clear();
                for head in &variants.heads {
                    for &client in clients {
                        findings.spend(variants.steps)?;
                        let example = Example {
                            method,
                            path,
                            head,
                            client,
                        };
                        self.examine(&example, &mut memo, findings);
                    }
                }
            }
        }
        Some(())
    }

    fn variants(
        &self,
        old: &Criteria<'a>,
        new: &Criteria<'a>,
        findings: &mut Findings,
    ) -> Option<Variants> {
        let routes = [old.routes.as_slice(), new.routes.as_slice()].concat();
        let rules = Vec::from_iter(old.rules.iter().chain(&new.rules).map(|it| it.0));
        let conditions = [old.conditions(), new.conditions()].concat();
        let regexes: usize = conditions.iter().copied().map(regex_count).sum();
        Some(Variants {
            methods: request_methods(&conditions, findings)?,
            heads: heads(&routes, &rules, &self.host, self.scheme(), findings)?,
            steps: 1 + (rules.len() + regexes) / CONDITIONS_PER_STEP,
        })
    }

    /// Whether anything was protected that a request could now reach. This routes no example.
    fn may_open(&self) -> bool {
        let new = self.new;
        let upstreams = || new.site.distinct_upstreams();
        let old_matters = |old: Place<'a>| {
            (old.restricts() || new.has_cors())
                && (!self.is_new_host
                    || upstreams().any(|it| old.site.reaches(it))
                    || (!new.is_encrypted() && old.redirects_to_https(&self.host)))
        };
        let was_protected = |place: &Place<'a>| {
            let mut all = (self.former.iter()).filter(|it| std::ptr::eq(it.site, place.site));
            all.all(|it| it.may_lose_on(new, true))
        };
        let had_only_protected_ways = |upstream: &'a Upstream| {
            let sites = self.before.sites_to(upstream);
            let mut places = sites.flat_map(|it| self.before.places_of(it)).peekable();
            places.peek().is_some() && places.all(|it| it.may_lose_on(new, false))
        };
        self.old.is_some_and(old_matters)
            || self.former.iter().any(was_protected)
            || upstreams().any(had_only_protected_ways)
    }

    fn examine(
        &self,
        example: &Example<'_>,
        memo: &mut Memo,
        findings: &mut Findings,
    ) -> Option<()> {
        let new = self
            .new
            .route(example)
            .filter(|it| it.denier(example).is_none())?;
        let old = self.old_way(new, example, memo);
        new.has_content(old).then_some(())?;
        let key = (old.map(|it| it.index), new.index);
        let known = memo.gaps.entry(key).or_insert_with(|| {
            let mut gaps = old.map(|it| it.gaps(new)).unwrap_or_default();
            gaps.extend(
                self.old
                    .filter(|_| !self.is_retired)
                    .and_then(|it| new.wider_root(it)),
            );
            gaps
        });
        let mut gaps = known.clone();
        gaps.retain(|it| it.topic != OPTIONAL || !example.has_credentials());
        if let Some(range) = example.client.range.filter(|_| !gaps.is_empty())
            && self.old.is_some_and(|it| new.extends_ranges_of(it))
        {
            for gap in &mut gaps {
                *gap = Gap::grant(gap.topic, format!("from {range}, {}", gap.text));
            }
        }
        if example.is_plaintext() && old.is_some_and(|it| it.redirects_to_https(&self.host)) {
            if example.path.starts_with(ACME_PATH) {
                return None;
            }
            gaps.push(Gap::lost(
                "tls",
                "is now served without TLS, instead of a redirect to HTTPS (see listeners)",
            ));
        }
        let mut admission = old.and_then(|it| lifted_denial(it, new, example));
        if admission.is_none() && gaps.iter().all(|it| it.is_grant) {
            admission = self.new_way(old, new, example, findings);
        }
        if let Some(gap) = admission {
            let caller = example.caller();
            let mut known = memo.admitted.iter();
            if !known.any(|(at, it)| {
                *at == new.index && it.len() < caller.len() && it.is_subset(&caller)
            }) {
                memo.admitted.insert((new.index, caller));
                gaps.push(gap);
            }
        }
        if gaps.iter().any(|it| !it.is_grant) {
            findings.routes.insert(new.opened_from(old));
        }
        for mut gap in gaps {
            gap.text += &other_domains(&self.labels[1..]);
            let bounds = (memo.bounds.entry(key)).or_insert_with(|| bounds(old, new, &self.labels));
            let extent = format!("{bounds} {}", self.extent(new, example));
            findings.add(
                &self.new.site.resource.id(),
                &self.subject(old, new),
                gap,
                &extent,
            );
            findings.spend(extent.len() / BYTES_PER_STEP)?;
        }
        Some(())
    }

    /// The way that the example took before, if its protections still matter for `new`.
    fn old_way(&self, new: Way<'a>, example: &Example<'_>, memo: &mut Memo) -> Option<Way<'a>> {
        let old = self.old?.route(example)?;
        let is_reached = || new.upstreams().iter().any(|it| old.place.site.reaches(it));
        let matters = (!self.is_retired || self.keeps_upstream(new))
            && (!self.is_new_host
                || old.redirects_to_https(&self.host)
                || *memo.is_reached.entry(new.index).or_insert_with(is_reached));
        matters.then_some(old)
    }

    fn scheme(&self) -> &'static str {
        if self.new.is_encrypted() {
            "https"
        } else {
            "http"
        }
    }

    fn keeps_upstream(&self, new: Way<'a>) -> bool {
        let mut ways = self.former.iter().flat_map(|it| it.ways());
        ways.any(|way| new.upstreams().iter().any(|it| way.reaches(it)))
    }

    /// An upstream that the example now reaches, and to which every way had a protection.
    fn new_way(
        &self,
        old: Option<Way<'a>>,
        new: Way<'a>,
        example: &Example<'_>,
        findings: &mut Findings,
    ) -> Option<Gap> {
        // For service calls, the policy decides.
        self.new.listener?;
        let mut fresh = new
            .upstreams()
            .iter()
            .filter(|it| old.is_none_or(|old| !old.reaches(it)));
        fresh.find_map(|upstream| {
            let lost = self.lost_protection(upstream, new, example, findings)?;
            Some(match caller_text(example) {
                Some(caller) => Gap::grant("upstream", format!("{caller} now reach {upstream}")),
                None => Gap::lost(
                    "upstream",
                    format!("now reaches {upstream}, which was only reachable with {lost}"),
                ),
            })
        })
    }

    fn lost_protection(
        &self,
        upstream: &'a Upstream,
        new: Way<'a>,
        example: &Example<'_>,
        findings: &mut Findings,
    ) -> Option<&'static str> {
        let mut own: Vec<Way<'a>> = Vec::new();
        for &place in &self.former {
            findings.spend(1 + place.routes().limited.len() / CONDITIONS_PER_STEP)?;
            own.extend(place.route(example));
            let limited = place
                .routes()
                .limited
                .iter()
                .map(|&index| Way { place, index });
            own.extend(limited.filter(|it| it.conditions().path.matches(example.path)));
        }
        let mut lost = None;
        for way in own.into_iter().filter(|it| it.reaches(upstream)) {
            lost = Some(way.lost_on(new, example, true)?);
        }
        if lost.is_some() || !new.protections(example).is_empty() {
            return lost;
        }
        for (site, index) in self.before.routes_to(upstream) {
            findings.spend(1 + self.before.listeners.len() / CONDITIONS_PER_STEP)?;
            for place in self.before.places_of(site) {
                lost = Some(Way { place, index }.lost_on(new, example, false)?);
            }
        }
        lost
    }

    /// Names the narrower of the two routes.
    fn subject(&self, old: Option<Way<'a>>, new: Way<'a>) -> String {
        let paths = old
            .into_iter()
            .chain([new])
            .map(|it| path_text(&it.conditions().path));
        format!(
            "{}{}",
            self.labels[0],
            paths.max_by_key(String::len).unwrap_or_default()
        )
    }

    fn extent(&self, new: Way<'a>, example: &Example<'_>) -> String {
        let Example {
            method,
            path,
            head,
            client,
        } = example;
        let listener = self
            .new
            .listener
            .map(|it| (it.spec.bind.to_string(), it.resource.nodes()));
        let nodes = self.new.site.resource.nodes();
        let (attributes, address) = (&head.attributes, client.address);
        let (conditions, upstreams) = (new.conditions(), new.upstreams());
        let request = format!("{method} {path} {attributes:?} {address}");
        format!("{listener:?} {nodes:?} {conditions:#} {upstreams:?} {request}")
    }
}

/// A digest of the domains, the earlier routes and the rules that bound an opening. Its examples alone would be
/// the same whether `/a` is narrowed to `/a/b` or to `/a/c`.
fn bounds<'a>(old: Option<Way<'a>>, new: Way<'a>, labels: &[String]) -> String {
    let heads = old
        .into_iter()
        .chain([new])
        .map(|it| head(&it.conditions().path));
    let start = heads.max_by_key(|it| it.len()).unwrap_or_default();
    let earlier = new.place.ways().take(new.index).map(Way::conditions);
    let mut digest = Sha256::new_with_prefix(labels[1..].join(" "));
    for conditions in earlier.filter(|it| may_match(it, start.as_bytes())) {
        digest.update(format!("{conditions:#}\n"));
    }
    for rule in new.chain().flat_map(Guard::rules) {
        digest.update(format!("{rule}\n"));
    }
    data_encoding::HEXLOWER.encode(&digest.finalize())
}

fn other_domains(labels: &[String]) -> String {
    match labels {
        [] => String::new(),
        [other] => format!(", also on {other}"),
        others => format!(", also on {} other domains", others.len()),
    }
}

fn lifted_denial<'a>(old: Way<'a>, new: Way<'a>, example: &Example<'_>) -> Option<Gap> {
    let denial = old.denial(new, example)?;
    Some(
        match caller_text(example).filter(|_| !old.is_denial_removed(new, example)) {
            Some(caller) => Gap::grant("allow", format!("now allows {caller}")),
            None => Gap::lost("allow", format!("now allows traffic that {denial} denied")),
        },
    )
}

fn caller_text(example: &Example<'_>) -> Option<String> {
    let parts = Vec::from_iter(example.caller());
    (!parts.is_empty()).then(|| format!("clients with {}", parts.join(" and ")))
}
