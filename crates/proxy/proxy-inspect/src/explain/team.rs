//! Limits an explanation to the namespaces that a team may read.
//!
//! The request is routed through the whole config, so the result holds even where another namespace
//! decides it. Each part that is withheld is marked as such.

use proxy_config::DEFAULT_NAMESPACE;
use proxy_config::compiled::{CompiledConfig, Listener, Protocol};

use super::Explanation;
use super::filter::ExplainedFilter;
use super::headers::ExplainedHeaders;
use super::listener::ExplainedListener;
use super::request::ExplainRequest;
use super::route::{ExplainedRoute, error_page_lines};
use super::service::is_service_call;

/// Stands for a name from another namespace.
const SHARED: &str = "_shared";
const WITHHELD: &str = "set by another namespace (listener)";

/// Whether a namespace is readable.
pub(super) type MayRead<'a> = &'a dyn Fn(&str) -> bool;

pub(super) fn owns(may_read: MayRead<'_>, name: &str) -> bool {
    may_read(name.split_once('/').map_or(DEFAULT_NAMESPACE, |it| it.0))
}

impl Explanation {
    /// The visible part. `listener` is the one that `request` names.
    pub(super) fn for_team(
        self,
        config: &CompiledConfig,
        request: &ExplainRequest,
        listener: Option<&Listener>,
        may_read: MayRead<'_>,
    ) -> Self {
        let bare = |outcome: &str| Self {
            outcome: outcome.to_owned(),
            ..Self::unrouted(config, request)
        };
        // Without `..`, so that a new field must be classified.
        let Self {
            config_revision: _,
            method: _,
            host: _,
            path: _,
            listener: _,
            service,
            virtual_host,
            tried: _,
            omitted_routes: _,
            filters: _,
            chosen: _,
            outcome,
        } = &self;
        let is_own_host = virtual_host.as_ref().map(|it| owns(may_read, &it.name));
        if is_service_call(config, request) {
            let is_own = service.as_ref().is_some_and(|it| owns(may_read, &it.name));
            if is_own && is_own_host != Some(false) {
                return self.without_shared_clusters(may_read);
            }
            return bare("unknown: no Service in your namespaces has this host");
        }
        let Some(listener) = listener else {
            return bare("no listener of this node receives this request");
        };
        match (is_own_host, may_read(&listener.name.namespace)) {
            (Some(true) | None, true) => self.without_shared_clusters(may_read),
            (Some(true), false) => {
                (self.without_listener(listener)).without_shared_clusters(may_read)
            }
            // Until a virtual host is found, the outcome quotes only the request.
            (None, false) if listener.router().is_some() => bare(outcome),
            (Some(false), _) | (None, false) => {
                bare("unknown: another namespace serves this request")
            }
        }
    }

    fn without_listener(mut self, listener: &Listener) -> Self {
        self.listener = Some(ExplainedListener {
            name: SHARED.to_owned(),
            bind: format!(":{}", listener.bind.port()),
            protocol: listener.protocol_description().to_owned(),
            ..ExplainedListener::default()
        });
        // The listener's filters run first.
        for filter in self.filters.iter_mut().take(listener.filters().len()) {
            *filter = ExplainedFilter {
                name: SHARED.to_owned(),
                type_name: SHARED.to_owned(),
                level: filter.level.clone(),
                settings: "belongs to another namespace, and may reject the request".to_owned(),
                skipped: filter.skipped,
            };
        }
        let (Some(route), Protocol::Http(http)) = (&mut self.chosen, &listener.protocol) else {
            return self;
        };
        // The ignored fields come from the team's route, or from the Defaults.
        let ExplainedRoute {
            headers,
            error_pages,
            route: _,
            timeout: _,
            timeout_ends_at_head: _,
            idle_timeout: _,
            max_stream_duration: _,
            grpc_timeout_max: _,
            max_request_body: _,
            buffering: _,
            retry: _,
            upgrades: _,
            hash: _,
            sticky: _,
            telemetry: _,
            mirror: _,
            targets: _,
        } = route;
        let shared = ExplainedHeaders::new(&[("listener", &http.headers)]);
        withhold(&mut headers.request, &shared.request, WITHHELD);
        withhold(&mut headers.response, &shared.response, WITHHELD);
        let pages = error_page_lines([("listener", &http.error_pages)]);
        withhold(error_pages, &pages, &format!("statuses {WITHHELD}"));
        self
    }

    /// The outcome keeps the name of a shared cluster, because the team's own route has it.
    fn without_shared_clusters(mut self, may_read: MayRead<'_>) -> Self {
        let targets = self.chosen.iter_mut().map(|it| &mut it.targets);
        for shared in targets.flat_map(|it| it.extract_if(.., |it| !owns(may_read, &it.cluster))) {
            self.outcome += &format!(
                "; cluster {} belongs to another namespace, so its endpoints are unknown",
                shared.cluster
            );
        }
        self
    }
}

/// Replaces the `shared` lines, which are adjacent, with one.
fn withhold(lines: &mut Vec<String>, shared: &[String], replacement: &str) {
    if let Some(first) = lines.iter().position(|it| shared.contains(it)) {
        lines.retain(|it| !shared.contains(it));
        lines.insert(first, replacement.to_owned());
    }
}
