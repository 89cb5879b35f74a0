//! Compiles the routes of a virtual host, with what they inherit from it and from Defaults.

use std::sync::Arc;

use super::route::{Route, RouteSpec};
use crate::kind::context::CompileContext;
use crate::kind::defaults::{CompiledDefaults, file_scope};
use crate::kind::filter::{FilterList, FilterSpec, RouteFilters, RouteKey};
use crate::kind::service::{Service, ServiceSpec};
use crate::kind::virtual_host::action::{Action, FilesAction};
use crate::kind::virtual_host::limits::RouteLimits;
use crate::kind::virtual_host::service_hosts::is_service_host;
use crate::policy::add_slash::AddSlash;
use crate::policy::buffering::{Buffering, BufferingSpec};
use crate::policy::error_pages::{ErrorPageSpec, ErrorPages};
use crate::policy::files::FileScope;
use crate::policy::hash::HashSpec;
use crate::policy::headers::{HeaderChanges, HeadersSpec};
use crate::policy::retry::compiled::PolicySource;
use crate::policy::rewrite::Rewrite;
use crate::policy::telemetry::Telemetry;
use crate::policy::upgrade::Upgrades;
use crate::value::name::Name;
use crate::value::units::{Size, Time};

/// Compiles the routes of one virtual host. Routes share equal settings, so that thousands of
/// similar routes stay small.
pub(super) struct RouteCompiler<'a> {
    context: &'a CompileContext<'a>,
    defaults: Arc<CompiledDefaults>,
    file_scope: FileScope,
    host_headers: Arc<HeaderChanges>,
    host_pages: ErrorPages,
    host_telemetry: Telemetry,
    /// For the routes that neither add nor skip a filter.
    host_filters: Arc<RouteFilters>,
    no_headers: Arc<HeaderChanges>,
    no_rewrite: Arc<Rewrite>,
    previous_limits: Arc<RouteLimits>,
    host_buffering: Buffering,
}

impl<'a> RouteCompiler<'a> {
    pub(super) fn new(
        host_headers: HeaderChanges,
        host_filters: FilterList,
        host_pages: ErrorPages,
        host_telemetry: Telemetry,
        context: &'a CompileContext<'a>,
    ) -> Self {
        Self {
            context,
            defaults: CompiledDefaults::from_outputs(context.outputs),
            file_scope: file_scope(context),
            host_headers: Arc::new(host_headers),
            host_pages,
            host_telemetry,
            host_filters: Arc::new(RouteFilters {
                host: host_filters,
                ..RouteFilters::default()
            }),
            no_headers: Arc::default(),
            no_rewrite: Arc::default(),
            previous_limits: Arc::default(),
            host_buffering: Buffering::default(),
        }
    }

    /// Service calls ignore Defaults here, so that adding a split stalls no call that streams.
    pub(super) fn inherit_buffering(&mut self, host: Option<&BufferingSpec>) {
        let mesh = match is_service_host(self.context.resource) {
            true => Buffering::default(),
            false => self.defaults.inherited.buffering,
        };
        self.host_buffering = mesh.overridden_by(host);
    }

    /// `None` if a reference is unresolved.
    pub(super) fn compile(&mut self, index: usize, spec: &RouteSpec) -> Option<Route> {
        let RouteSpec {
            name,
            matches,
            filters,
            skip_filters,
            to,
            rewrite,
            redirect,
            respond,
            files,
            timeout: _,
            idle_timeout: _,
            max_stream_duration: _,
            grpc_timeout_max: _,
            max_request_body: _,
            buffering: _,
            retry,
            upgrades: _,
            hash,
            sticky,
            mirror,
            subset,
            headers,
            error_pages,
            maintenance,
            access_log,
            tracing,
        } = spec;
        let to = match to {
            Some(to) => Some(to.compile(subset, self.context)?),
            None => None,
        };
        let action = match (redirect, respond, files) {
            (Some(redirect), ..) => Action::Redirect(Box::new(redirect.compile(matches))),
            (_, Some(respond), _) => Action::Respond(respond.compile()),
            (.., Some(files)) => Action::Files(FilesAction::new(
                files.compile(&self.file_scope, self.context)?,
                to,
            )),
            (None, None, None) => Action::Forward(to?),
        };
        let service = self.called_service(&action);
        let limits = self.limits(spec, service.is_some());
        let mirrors = mirror.iter().map(|spec| spec.compile(self.context));
        let own_pages = ErrorPageSpec::compile_all(error_pages, &self.file_scope);
        let rewrite = rewrite.as_ref().map(|spec| Arc::new(spec.compile(matches)));
        let retry = (retry.as_ref()).map(|spec| Arc::new(spec.compile(PolicySource::Route)));
        let key = name.clone().map_or(RouteKey::Index(index), RouteKey::Name);
        Some(Route {
            virtual_host: self.context.resource.name(),
            index,
            name: name.as_ref().map(|name| name.shared().clone()),
            action,
            add_slash: rewrite.as_deref().and_then(AddSlash::new),
            rewrite: rewrite.unwrap_or_else(|| self.no_rewrite.clone()),
            limits,
            retry: retry.unwrap_or_else(|| self.defaults.inherited.retry.clone()),
            upgrades: self.upgrades(spec, service.as_deref()),
            hash: hash.iter().filter_map(HashSpec::compile).collect(),
            sticky: sticky.as_ref().map(|spec| Box::new(spec.compile())),
            mirror: mirrors.collect::<Option<_>>()?,
            headers: self.headers(headers)?,
            telemetry: self.host_telemetry.with(access_log.as_deref(), *tracing),
            error_pages: [self.host_pages.clone(), own_pages],
            maintenance: maintenance.as_ref().map(|it| it.compile(&self.file_scope)),
            filters: self.filters(&key, filters, skip_filters)?,
        })
    }

    /// The Service that a route of a host under `.skein` forwards to first. Such a route starts
    /// from that Service's default route, so that adding a split breaks no call that worked.
    fn called_service(&self, action: &Action) -> Option<Arc<Service>> {
        let mut targets = action.split()?.targets.iter();
        let target = targets.find_map(|target| target.cluster.service.as_ref())?;
        let service = self.context.outputs.get::<ServiceSpec>(&target.name);
        service.filter(|_| is_service_host(self.context.resource))
    }

    fn upgrades(&self, spec: &RouteSpec, service: Option<&Service>) -> Upgrades {
        match (spec.upgrades.as_deref(), service) {
            (None | Some([]), Some(service)) => service.upgrades.clone(),
            (None, None) if spec.to.is_some() => Upgrades::built_in(),
            (names, _) => Upgrades::new(names.unwrap_or_default()),
        }
    }

    fn limits(&mut self, spec: &RouteSpec, is_service_call: bool) -> Arc<RouteLimits> {
        let inherited = &self.defaults.inherited;
        let default_timeout = inherited.route_timeout.filter(|_| !is_service_call);
        let is_built_in = spec.timeout.is_none() && !inherited.is_route_timeout_set;
        let limits = RouteLimits {
            timeout: spec.timeout.map_or(default_timeout, Time::as_limit),
            timeout_ends_at_head: is_built_in && !is_service_call,
            idle_timeout: spec.idle_timeout.map(|time| time.0),
            max_stream_duration: spec.max_stream_duration.map(|time| time.0),
            grpc_timeout_max: spec.grpc_timeout_max.map(|time| time.0),
            body: (spec.max_request_body).map_or(inherited.max_request_body, Size::as_limit),
            enforces_body: spec.to.is_some() || spec.max_request_body.is_some(),
            buffering: self.host_buffering.overridden_by(spec.buffering.as_deref()),
        };
        if *self.previous_limits != limits {
            self.previous_limits = Arc::new(limits);
        }
        self.previous_limits.clone()
    }

    fn headers(&self, spec: &HeadersSpec) -> Option<[Arc<HeaderChanges>; 2]> {
        let own = match *spec == HeadersSpec::default() {
            true => self.no_headers.clone(),
            false => Arc::new(spec.compile(self.context)?),
        };
        Some([self.host_headers.clone(), own])
    }

    fn filters(
        &self,
        route: &RouteKey,
        own: &[FilterSpec],
        skip: &[Name],
    ) -> Option<Arc<RouteFilters>> {
        if own.is_empty() && skip.is_empty() {
            return Some(self.host_filters.clone());
        }
        Some(Arc::new(RouteFilters {
            host: self.host_filters.host.clone(),
            own: FilterSpec::compile_all(own, Some(route), self.context)?,
            skip: skip.into(),
            upstream_identity: None,
        }))
    }
}
