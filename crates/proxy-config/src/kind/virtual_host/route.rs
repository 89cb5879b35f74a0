//! One route of a virtual host: its spec, validation, references and compilation.
//!
//! A new route field is added here and in `inspect::explain::route`. The compiler points out every
//! place, because each function destructures the spec or the compiled route without `..`.

mod compiled;

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::kind::context::CompileContext;
use crate::kind::defaults::CompiledDefaults;
use crate::kind::dependency::Dependency;
use crate::kind::filter::{FilterList, FilterSpec, RouteFilters, RouteKey};
use crate::kind::secret::header_dependencies;
use crate::kind::service::{Service, ServiceSpec};
use crate::kind::split::{RouteSubset, Targets, Traffic};
use crate::kind::virtual_host::action::{Action, FilesAction};
use crate::kind::virtual_host::limits::RouteLimits;
use crate::kind::virtual_host::mirror::MirrorSpec;
use crate::kind::virtual_host::service_hosts::is_service_host;
use crate::matching::spec::MatchSpec;
use crate::policy::direct_response::RespondSpec;
use crate::policy::error_pages::{ErrorPageSpec, ErrorPages};
use crate::policy::files::FilesSpec;
use crate::policy::hash::HashSpec;
use crate::policy::headers::{HeaderChanges, HeadersSpec};
use crate::policy::redirect::RedirectSpec;
use crate::policy::retry::RetrySpec;
use crate::policy::retry::compiled::PolicySource;
use crate::policy::rewrite::{Rewrite, RewriteSpec};
use crate::policy::upgrade::Upgrades;
use crate::validation::{Validator, exactly_one};
use crate::value::http::UpgradeName;
use crate::value::is_default;
use crate::value::name::Name;
use crate::value::units::{Size, Time};
pub use compiled::Route;

const FORWARD_ONLY: &str = "applies only to routes that forward; remove it, or set `to`";

/// One route. It must have exactly one of `to`, `redirect`, `respond` and `files`, except that
/// `files` may fall back to `to`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RouteSpec {
    /// Identifies the route in metrics and access logs. It must be unique in the virtual host.
    ///
    /// Default: none; metrics use the route's position.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.2"))]
    pub name: Option<Name>,
    /// The conditions that a request must meet.
    ///
    /// Default: all requests.
    #[serde(default, rename = "match", skip_serializing_if = "is_default")]
    pub matches: MatchSpec,
    /// Filters for this route. They run after those of the listener and the virtual host.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    #[schemars(extend("x-since" = "0.2"))]
    pub filters: Box<[FilterSpec]>,
    /// The filters of the listener and the virtual host that do not run for this route, by name or
    /// by type.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    #[schemars(extend("x-since" = "0.2"))]
    pub skip_filters: Box<[Name]>,
    /// Forwards requests to these clusters, or to a Service: `{ service: NAME }`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Targets>,
    /// Rewrites the path or host before forwarding, or the path before `files` looks it up.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewrite: Option<Box<RewriteSpec>>,
    /// Responds with a redirect.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect: Option<Box<RedirectSpec>>,
    /// Responds directly, without an upstream.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub respond: Option<Box<RespondSpec>>,
    /// Serves files from the node's disk. With `to`, requests that name no file are forwarded.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.3"))]
    pub files: Option<Box<FilesSpec>>,
    /// The timeout from the last byte of the request to the end of the response, including retries.
    /// The request body is read only when there is a connection and the upstream accepts data, and
    /// each such wait has the same limit. `0s` disables it. The built-in default ends at the
    /// response head, after which `idle_timeout` applies.
    ///
    /// Default: `route_timeout` of Defaults, or else `15s` for the response head. From a host under
    /// `.skein` to a Service, none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Time>,
    /// Aborts a request that has had no traffic in either direction for this long. `0s` disables
    /// it.
    ///
    /// Default: the listener's `stream_idle_timeout` (`5m`). For service calls with edition v0.3,
    /// none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<Time>,
    /// The timeout from the request head to the end of the response, including the time to receive
    /// the request.
    ///
    /// Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_stream_duration: Option<Time>,
    /// For gRPC: a call's `grpc-timeout`, counted from the start of the call, replaces `timeout` up
    /// to this limit. `0s` means no limit.
    ///
    /// Default: `timeout` or `route_timeout`, if one is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc_timeout_max: Option<Time>,
    /// A larger request body is rejected with 413 as soon as its size is known. A gRPC stream
    /// counts as one body; data after an upgrade does not count. `0B` means no limit.
    ///
    /// Default: `max_request_body` of Defaults (no limit).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_request_body: Option<Size>,
    /// The retry policy. `{ times: 0 }` disables retries.
    ///
    /// Default: `retry` of Defaults (2 retries on `connect-failure` and `reset`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry: Option<Box<RetrySpec>>,
    /// The allowed upgrades: `websocket` or another protocol name, over HTTP/1.1 and HTTP/2 (RFC
    /// 8441) on either side; and `connect` for the CONNECT method, which is tunneled to an endpoint
    /// of `to` regardless of the address that the client names. `timeout` applies until the
    /// upgrade, and `idle_timeout` after it. If not listed, WebSocket gets a 403, CONNECT gets a
    /// 405, and other upgrades are not forwarded.
    ///
    /// Default: none. From a host under `.skein` to a Service, those of that Service.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub upgrades: Box<[UpgradeName]>,
    /// The hash key for clusters that use `ring_hash` or `maglev`. Requests with the same key go to
    /// the same endpoint from every node and worker.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub hash: Box<[HashSpec]>,
    /// Clusters that receive copies of the requests; at most 4.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub mirror: Box<[MirrorSpec]>,
    /// Uses only the endpoints with these labels, such as `{ version: v2 }`. The names must match
    /// one of the cluster's `subsets`.
    ///
    /// Default: all endpoints.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub subset: BTreeMap<String, String>,
    /// Header mutations, applied after the virtual host's and before the cluster's.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub headers: HeadersSpec,
    /// Error pages, which take precedence over those of the virtual host and the listener.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    #[schemars(extend("x-since" = "0.3"))]
    pub error_pages: Box<[ErrorPageSpec]>,
}

impl RouteSpec {
    pub(super) fn validate(&self, at: Validator<'_>) {
        let Self {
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
            max_stream_duration,
            grpc_timeout_max: _,
            max_request_body: _,
            retry,
            upgrades,
            hash,
            mirror,
            subset,
            headers,
            error_pages,
        } = self;
        at.reject_if(
            !exactly_one(&[
                to.is_some() || files.is_some(),
                redirect.is_some(),
                respond.is_some(),
            ]),
            "a route needs exactly one action; set `to: <cluster>`, `redirect` or `respond`, or \
             serve `files`",
        );
        let is_number = |name: &Name| name.as_str().bytes().all(|byte| byte.is_ascii_digit());
        at.field("name").reject_if(
            name.as_ref().is_some_and(is_number),
            "a number stands for the position of an unnamed route; add a letter",
        );
        match to {
            Some(to) => to.validate(at.field("to")),
            None => self.reject_forwarding_fields(at),
        }
        MirrorSpec::validate_all(mirror, at.field("mirror"));
        at.field("upgrades").unique(upgrades);
        if let Some(rewrite) = rewrite {
            rewrite.validate(matches, at.field("rewrite"));
        }
        if let Some(redirect) = redirect {
            redirect.validate(matches, at.field("redirect"));
        }
        if let Some(respond) = respond {
            respond.validate(at.field("respond"));
        }
        if let Some(files) = files {
            files.validate(to.is_some(), at.field("files"));
        }
        matches.validate(at.field("match"));
        FilterSpec::validate_all(filters, at.field("filters"));
        at.field("skip_filters").unique(skip_filters);
        if let Some(retry) = retry {
            retry.validate(at.field("retry"));
        }
        at.field("max_stream_duration")
            .nonzero_time(*max_stream_duration);
        headers.validate(at.field("headers"));
        ErrorPageSpec::validate_all(error_pages, at.field("error_pages"));
        HashSpec::validate_all(hash, at.field("hash"));
        at.field("subset").label_names(subset);
    }

    /// Rejects the fields that have no effect on a route without `to`.
    fn reject_forwarding_fields(&self, at: Validator<'_>) {
        let Self {
            name: _,
            matches: _,
            filters: _,
            skip_filters: _,
            to: _,
            rewrite,
            redirect: _,
            respond: _,
            files,
            timeout,
            idle_timeout,
            max_stream_duration,
            grpc_timeout_max,
            max_request_body,
            retry,
            upgrades,
            hash,
            mirror,
            subset,
            headers,
            error_pages: _,
        } = self;
        for (field, is_set) in [
            ("timeout", timeout.is_some()),
            ("max_request_body", max_request_body.is_some()),
            ("idle_timeout", idle_timeout.is_some() && files.is_none()),
            (
                "max_stream_duration",
                max_stream_duration.is_some() && files.is_none(),
            ),
            ("retry", retry.is_some()),
            ("upgrades", !upgrades.is_empty()),
            ("hash", !hash.is_empty()),
            ("rewrite", rewrite.is_some() && files.is_none()),
            ("mirror", !mirror.is_empty()),
            ("subset", !subset.is_empty()),
        ] {
            at.field(field).reject_if(is_set, FORWARD_ONLY);
        }
        if let (Some(rewrite), Some(_)) = (rewrite, files) {
            rewrite.validate_for_files(at.field("rewrite"));
        }
        // Version 0.1 accepted these two.
        for (field, is_set) in [
            ("grpc_timeout_max", grpc_timeout_max.is_some()),
            ("headers.request", headers.request.is_some()),
        ] {
            at.field(field).reject_new_if(is_set, FORWARD_ONLY);
        }
    }

    /// Adds the resources that the route at `index` refers to.
    pub(super) fn add_references<'a>(
        &'a self,
        index: usize,
        namespace: &Arc<str>,
        all: &mut Vec<Dependency<'a>>,
    ) {
        all.extend(FilterSpec::references_of_all(
            &self.filters,
            namespace,
            format_args!("routes[{index}].filters"),
        ));
        let headers = self
            .headers
            .secrets(format_args!("routes[{index}].headers"));
        all.extend(header_dependencies(headers, namespace));
        if let Some(to) = &self.to {
            let subset = RouteSubset {
                labels: &self.subset,
                path: format!("routes[{index}].subset"),
            };
            let path = format!("routes[{index}].to");
            all.extend(to.references(namespace, &path, Traffic::Http, Some(&subset)));
        }
        for (position, mirror) in self.mirror.iter().enumerate() {
            all.extend(mirror.reference(namespace, &format!("routes[{index}].mirror[{position}]")));
        }
    }
}

/// Compiles the routes of one virtual host. Routes share equal settings, so that thousands of
/// similar routes stay small.
pub(super) struct RouteCompiler<'a> {
    context: &'a CompileContext<'a>,
    defaults: Arc<CompiledDefaults>,
    host_headers: Arc<HeaderChanges>,
    host_pages: ErrorPages,
    /// For the routes that neither add nor skip a filter.
    host_filters: Arc<RouteFilters>,
    no_headers: Arc<HeaderChanges>,
    no_rewrite: Arc<Rewrite>,
    previous_limits: Arc<RouteLimits>,
}

impl<'a> RouteCompiler<'a> {
    pub(super) fn new(
        host_headers: HeaderChanges,
        host_filters: FilterList,
        host_pages: ErrorPages,
        context: &'a CompileContext<'a>,
    ) -> Self {
        Self {
            context,
            defaults: CompiledDefaults::from_outputs(context.outputs),
            host_headers: Arc::new(host_headers),
            host_pages,
            host_filters: Arc::new(RouteFilters {
                host: host_filters,
                ..RouteFilters::default()
            }),
            no_headers: Arc::default(),
            no_rewrite: Arc::default(),
            previous_limits: Arc::default(),
        }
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
            retry,
            upgrades,
            hash,
            mirror,
            subset,
            headers,
            error_pages,
        } = spec;
        let to = match to {
            Some(to) => Some(to.compile(subset, self.context)?),
            None => None,
        };
        let action = match (redirect, respond, files) {
            (Some(redirect), ..) => Action::Redirect(Box::new(redirect.compile(matches))),
            (_, Some(respond), _) => Action::Respond(respond.compile()),
            (.., Some(files)) => Action::Files(FilesAction::new(files, to)),
            (None, None, None) => Action::Forward(to?),
        };
        let service = self.called_service(&action);
        let limits = self.limits(spec, service.is_some());
        let mirrors = mirror.iter().map(|spec| spec.compile(self.context));
        let own_pages = ErrorPageSpec::compile_all(error_pages);
        Some(Route {
            virtual_host: self.context.resource.name(),
            index,
            name: name.as_ref().map(|name| name.shared().clone()),
            action,
            rewrite: match rewrite {
                Some(spec) => Arc::new(spec.compile(matches)),
                None => self.no_rewrite.clone(),
            },
            limits,
            retry: match retry {
                Some(spec) => Arc::new(spec.compile(PolicySource::Route)),
                None => self.defaults.inherited.retry.clone(),
            },
            upgrades: match service {
                Some(service) if upgrades.is_empty() => service.upgrades.clone(),
                _ => Upgrades::new(upgrades),
            },
            hash: hash.iter().filter_map(HashSpec::compile).collect(),
            mirror: mirrors.collect::<Option<_>>()?,
            headers: self.headers(headers)?,
            error_pages: [self.host_pages.clone(), own_pages],
            filters: self.filters(
                &name.clone().map_or(RouteKey::Index(index), RouteKey::Name),
                filters,
                skip_filters,
            )?,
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
        }))
    }
}
