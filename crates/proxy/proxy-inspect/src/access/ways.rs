//! The way of a request through a listener, a site and a route, and what protects it there.

use std::path::Path;

use proxy_config::analysis::domains;
use proxy_config::resource::{RouteSpec, Scheme};
use proxy_config::{Conditions, PathCondition};

use super::examples::Example;
use super::filters::{Guard, chain_gaps, header_gaps};
use super::findings::{Gap, OpenedRoute};
use super::sites::{Entrance, Routes, Site, Sites, directory};
use super::transport::{is_encrypted, is_loopback, needs_certificate};
use super::upstream::Upstream;

/// A site on one listener. Service calls have no listener.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) listener: Option<&'a Entrance<'a>>,
    pub(super) site: &'a Site<'a>,
}

#[derive(Clone, Copy)]
pub(super) struct Way<'a> {
    pub(super) place: Place<'a>,
    pub(super) index: usize,
}

impl<'a> Sites<'a> {
    /// The site on each listener that serves it.
    pub(super) fn places_of(&'a self, site: &'a Site<'a>) -> impl Iterator<Item = Place<'a>> {
        let serving = self.listeners.iter().filter(move |it| it.serves(site));
        serving.map(move |it| Place {
            listener: Some(it),
            site,
        })
    }
}

impl<'a> Place<'a> {
    pub(super) fn routes(self) -> &'a Routes {
        self.site.routes()
    }

    pub(super) fn route(self, example: &Example<'_>) -> Option<Way<'a>> {
        let table = &self.routes().table;
        let index = table.route(&example.view(), self.serves_grpc_web())?;
        Some(Way { place: self, index })
    }

    pub(super) fn serves_grpc_web(self) -> bool {
        self.routes().has_grpc_web || self.listener.is_some_and(Entrance::has_grpc_web)
    }

    pub(super) fn ways(self) -> impl Iterator<Item = Way<'a>> {
        (0..self.routes().guards.len()).map(move |index| Way { place: self, index })
    }

    pub(super) fn inherited(self) -> impl Iterator<Item = &'a Guard> {
        self.listener
            .into_iter()
            .flat_map(|it| &it.guards)
            .chain(&self.routes().shared_guards)
    }

    pub(super) fn is_encrypted(self) -> bool {
        self.listener.is_some_and(|it| is_encrypted(it.spec))
    }

    /// Whether a route, a filter or the listener may keep a request from an upstream or a file.
    pub(super) fn restricts(self) -> bool {
        self.listener.is_some_and(Entrance::restricts) || self.site.restricts()
    }

    /// False only if [`Way::lost_on`] finds nothing for any two of their ways.
    pub(super) fn may_lose_on(self, new: Self, is_same_site: bool) -> bool {
        self.restricts()
            || (self.is_loopback() && !new.is_loopback())
            || (is_same_site && self.is_encrypted() && !new.is_encrypted())
    }

    pub(super) fn has_cors(self) -> bool {
        self.routes().has_cors || self.inherited().any(Guard::is_cors)
    }

    pub(super) fn reads_host(self) -> bool {
        let mut guards = self.listener.into_iter().flat_map(|it| &it.guards);
        self.site.reads_host() || guards.any(Guard::reads_host)
    }

    pub(super) fn redirects_to_https(self, host: &str) -> bool {
        // Unlike `ways`, this compiles no route.
        (0..self.site.specs().len())
            .any(|index| Way { place: self, index }.redirects_to_https(host))
    }

    fn is_loopback(self) -> bool {
        self.listener.is_some_and(|it| is_loopback(it.spec))
    }
}

impl<'a> Way<'a> {
    pub(super) fn conditions(self) -> &'a Conditions {
        &self.place.routes().table.conditions()[self.index]
    }

    /// This way, which loses a protection for requests that took `old` before.
    pub(super) fn opened_from(self, old: Option<Self>) -> OpenedRoute {
        let rank = |way: Self| {
            let conditions = way.conditions();
            (
                path_text(&conditions.path).len(),
                !conditions.is_path_only(),
            )
        };
        OpenedRoute {
            site: self.place.site.resource.id(),
            index: self.index,
            former: old.map(|it| (it.place.site.resource.id(), it.index)),
            is_former_narrower: old.is_some_and(|old| rank(old) > rank(self)),
        }
    }

    pub(super) fn upstreams(self) -> &'a [Upstream] {
        &self.place.routes().upstreams[self.index]
    }

    pub(super) fn reaches(self, upstream: &Upstream) -> bool {
        self.upstreams().iter().any(|it| it.overlaps(upstream))
    }

    pub(super) fn own_guards(self) -> &'a [Guard] {
        &self.place.routes().guards[self.index]
    }

    fn spec(self) -> Option<&'a RouteSpec> {
        self.place.site.specs().get(self.index)
    }

    fn is_same_site(self, other: Self) -> bool {
        let (own, other) = (self.place.site.resource, other.place.site.resource);
        own.id() == other.id() || domains(own) == domains(other)
    }

    fn is_same_route(self, other: Self) -> bool {
        self.conditions() == other.conditions() && self.is_same_site(other)
    }

    fn status(self) -> Option<u16> {
        Some(self.spec()?.respond.as_ref()?.status)
    }

    fn skips(self, guard: &Guard) -> bool {
        let mut names = self.spec().into_iter().flat_map(|it| &it.skip_filters);
        names.any(|it| it.as_str() == guard.name || it.as_str() == guard.type_name)
    }

    pub(super) fn chain(self) -> impl Iterator<Item = &'a Guard> {
        self.place
            .inherited()
            .filter(move |it| !self.skips(it))
            .chain(self.own_guards())
    }

    pub(super) fn denier(self, example: &Example<'_>) -> Option<&'a Guard> {
        self.chain().find(|it| it.denies(example))
    }

    /// False only if [`Self::has_content`] is false whatever the old way was.
    pub(super) fn may_have_content(self) -> bool {
        !self.upstreams().is_empty() || self.status().is_some_and(|it| it < 300)
    }

    /// Whether it has anything to protect. A fixed response has, unless the change adds it.
    pub(super) fn has_content(self, old: Option<Self>) -> bool {
        let existed = |old: Self| {
            let mut specs = old.place.site.specs().iter();
            (old.status().is_some() && old.is_same_route(self))
                || self
                    .spec()
                    .is_some_and(|own| specs.any(|it| it.respond == own.respond))
        };
        !self.upstreams().is_empty()
            || (self.status().is_some_and(|it| it < 300) && old.is_some_and(existed))
    }

    /// What denied a request that now takes the way `new`. A final 403 or 404 only stands for
    /// "no such route", so a route that is added before it bypasses nothing.
    pub(super) fn denial(self, new: Self, example: &Example<'_>) -> Option<String> {
        if let Some(guard) = self.denier(example) {
            return Some(format!("filter {}", guard.name));
        }
        let status = self.status()?;
        let is_final = is_catch_all(self.conditions());
        let is_replaced =
            is_catch_all(new.conditions()) || new.conditions().covers(self.conditions());
        let denies = match status {
            401 | 403 => !is_final || (is_replaced && self.is_same_site(new)),
            404 => !is_final && is_replaced,
            _ => false,
        };
        denies.then(|| format!("a route with status {status}"))
    }

    /// Whether what denied the request is gone, and not only edited.
    pub(super) fn is_denial_removed(self, new: Self, example: &Example<'_>) -> bool {
        let count = |way: Self| way.chain().filter(|it| it.type_name == "authorize").count();
        new.conditions().client_ips.is_none()
            && match self.denier(example) {
                Some(_) => count(new) < count(self),
                None => new.place.ways().all(|it| it.status() != self.status()),
            }
    }

    pub(super) fn redirects_to_https(self, host: &str) -> bool {
        self.spec()
            .and_then(|it| it.redirect.as_deref())
            .is_some_and(|it| {
                let is_same_host = it
                    .host
                    .as_ref()
                    .is_none_or(|it| it.as_str().split(':').next() == host.split(':').next());
                it.scheme == Some(Scheme::Https) && is_same_host
            })
    }

    /// What the filters and the directory of `new` open, for any request that moves there.
    pub(super) fn gaps(self, new: Self) -> Vec<Gap> {
        if !self.has_content(Some(self)) && !self.is_same_route(new) {
            return Vec::new();
        }
        let (before, after) = (Vec::from_iter(self.chain()), Vec::from_iter(new.chain()));
        let mut gaps = chain_gaps(&before, &after, |guard| {
            if new
                .place
                .inherited()
                .any(|it| it.type_name == guard.type_name && new.skips(it))
            {
                "is skipped"
            } else if !self.is_same_site(new) {
                "is not on the host that now serves it"
            } else if self.conditions() != new.conditions() {
                "is not on the route that now serves it"
            } else {
                "was removed"
            }
        });
        // CORS on a new route to another upstream exposes nothing that was served before.
        if !self.is_same_route(new) && !new.upstreams().iter().any(|it| self.reaches(it)) {
            gaps.retain(|it| it.topic != "cors");
        }
        if gaps.iter().all(|it| it.is_grant) && new.upstreams().iter().any(|it| self.reaches(it)) {
            let listed = Vec::from_iter(new.place.inherited().chain(new.own_guards()));
            gaps.extend(header_gaps(&before, &listed));
        }
        if self.is_same_route(new)
            && self.serves_only_fixed_files() == Some(true)
            && new.serves_only_fixed_files() == Some(false)
        {
            gaps.push(Gap::lost(
                "files",
                "now serves the requested file instead of a fixed one",
            ));
        }
        gaps
    }

    /// `None` if it serves no files.
    fn serves_only_fixed_files(self) -> Option<bool> {
        let candidates = &self.spec()?.files.as_ref()?.candidates;
        Some(!candidates.is_empty() && candidates.iter().all(|it| it.file.starts_with('/')))
    }

    /// Whether `old` had this route, with the same filters, for other addresses.
    pub(super) fn extends_ranges_of(self, old: Place<'a>) -> bool {
        let own = self.conditions();
        own.client_ips.is_some()
            && old.ways().any(|it| {
                it.conditions().client_ips.is_some()
                    && it.conditions().path == own.path
                    && it.conditions().client_ips != own.client_ips
                    && it.chain().eq(self.chain())
            })
    }

    /// A root above one that `old` served.
    pub(super) fn wider_root(self, old: Place<'a>) -> Option<Gap> {
        let spec = self.spec()?;
        let (root, served) = (Path::new(&spec.files.as_ref()?.root), directory(spec)?);
        if old
            .routes()
            .upstreams
            .iter()
            .flatten()
            .any(|it| matches!(it, Upstream::Directory(it) if served.starts_with(it)))
        {
            return None;
        }
        let served = Upstream::Directory(served);
        let is_below = |way: &Self| {
            let theirs = way.spec().and_then(|it| it.files.as_deref());
            let theirs = theirs.map_or(root, |it| Path::new(&it.root));
            theirs != root
                && theirs.starts_with(root)
                && (way.reaches(&served) || way.conditions() == self.conditions())
        };
        let inner = &old.ways().find(is_below)?.spec()?.files.as_ref()?.root;
        Some(Gap::lost(
            "files",
            format!("now serves files from {}, above {inner}", root.display()),
        ))
    }

    /// What keeps the example from passing as it is.
    pub(super) fn protections(self, example: &Example<'_>) -> Vec<&'static str> {
        let ranges = self.conditions().client_ips.as_ref();
        let is_denied = ranges.is_some_and(|it| !it.contains(example.client.address))
            || self.denier(example).is_some();
        let all = [
            self.chain()
                .any(Guard::authenticates)
                .then_some("authentication"),
            self.place
                .listener
                .is_some_and(|it| needs_certificate(it.spec))
                .then_some("a client certificate"),
            is_denied.then_some("an access rule"),
        ];
        all.into_iter().flatten().collect()
    }

    /// A protection that `new` lacks. TLS protects a site, not an upstream.
    pub(super) fn lost_on(
        self,
        new: Self,
        example: &Example<'_>,
        is_same_site: bool,
    ) -> Option<&'static str> {
        let kept = new.protections(example);
        let leaves_loopback = self.place.is_loopback() && !new.place.is_loopback();
        let loses_tls = is_same_site && self.place.is_encrypted() && !new.place.is_encrypted();
        self.protections(example)
            .into_iter()
            .filter(|it| !kept.contains(it))
            .chain(leaves_loopback.then_some("a listener on loopback"))
            .chain(loses_tls.then_some("TLS"))
            .next()
    }
}

fn is_catch_all(conditions: &Conditions) -> bool {
    conditions.is_path_only() && path_text(&conditions.path).is_empty()
}

/// The condition as it follows a host in a subject; empty if it matches every path.
pub(super) fn path_text(path: &PathCondition) -> String {
    match path {
        PathCondition::Any => String::new(),
        PathCondition::Prefix(prefix) => prefix.trim_end_matches('/').to_owned(),
        PathCondition::Exact(path) => path.to_string(),
        PathCondition::Template(template) => template.to_string(),
        PathCondition::Regex(pattern) => format!(" ~{pattern}"),
    }
}
