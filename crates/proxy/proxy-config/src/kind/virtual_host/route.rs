//! One route of a virtual host: its spec, validation and references.
//!
//! A new route field is added here, in `route_compiler` and in `proxy_inspect::explain::route`.
//! Rust points out every place, because each function destructures the spec or the compiled
//! route without `..`.

mod compiled;

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::kind::dependency::Dependency;
use crate::kind::filter::FilterSpec;
use crate::kind::secret::header_dependencies;
use crate::kind::split::{RouteSubset, Targets, Traffic};
use crate::kind::virtual_host::mirror::MirrorSpec;
use crate::matching::spec::MatchSpec;
use crate::policy::access_log::selection::LogSelection;
use crate::policy::buffering::BufferingSpec;
use crate::policy::direct_response::RespondSpec;
use crate::policy::error_pages::ErrorPageSpec;
use crate::policy::files::{FilesSpec, MaintenanceSpec};
use crate::policy::hash::HashSpec;
use crate::policy::headers::HeadersSpec;
use crate::policy::redirect::RedirectSpec;
use crate::policy::retry::RetrySpec;
use crate::policy::rewrite::RewriteSpec;
use crate::policy::sticky::StickySpec;
use crate::policy::telemetry::SamplingSpec;
use crate::validation::{Validator, exactly_one};
use crate::value::http::UpgradeName;
use crate::value::is_default;
use crate::value::name::Name;
use crate::value::units::{Size, Time};
pub use compiled::Route;

const FORWARD_ONLY: &str = "applies only to routes that forward; remove it, or set `to`";

/// One route. It must have exactly one of `to`, `redirect`, `respond` and `files`, except that
/// `files` may fall back to `to`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RouteSpec {
    /// Identifies the route in metrics and access logs. It must be unique in the virtual host.
    ///
    /// Default: none; metrics use the route's position.
    #[serde(default, skip_serializing_if = "Option::is_none")]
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
    pub filters: Box<[FilterSpec]>,
    /// The filters of the listener and the virtual host that do not run for this route, by name or
    /// by type.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub skip_filters: Box<[Name]>,
    /// Forwards requests to these clusters, to an address such as `localhost:3000`, or to a
    /// Service: `{ service: NAME }`.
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
    pub files: Option<Box<FilesSpec>>,
    /// The timeout from the last byte of the request to the end of the response, including retries.
    /// While the request body is being sent, the timeout also limits each wait for a connection or
    /// for the upstream to accept data. `0s` disables it. The built-in default ends at the response
    /// head, after which `idle_timeout` applies.
    ///
    /// Default: `route_timeout` of Defaults, whose own default is `5m` for the response head. From
    /// a host under `.skein` to a Service, none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Time>,
    /// Aborts a request that has had no traffic in either direction for this long. `0s` disables
    /// it.
    ///
    /// Default: the listener's `stream_idle_timeout` (`5m`). For service calls, none.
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
    /// counts as one body; data after an upgrade does not count. `0B` means no limit. A route
    /// without `to` checks only `Content-Length`, and only if it sets this itself.
    ///
    /// Default: `max_request_body` of Defaults (no limit).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_request_body: Option<Size>,
    /// The buffers for request bodies, responses and retries.
    ///
    /// Default: `buffering` of the virtual host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub buffering: Option<Box<BufferingSpec>>,
    /// The retry policy. `{ times: 0 }` disables retries.
    ///
    /// Default: `retry` of Defaults (2 retries on `connect-failure` and `reset`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry: Option<Box<RetrySpec>>,
    /// The allowed upgrades: `websocket` or another protocol name, over HTTP/1.1 and HTTP/2 (RFC
    /// 8441) on either side; and `connect` for the CONNECT method, which is tunneled to an endpoint
    /// of `to` regardless of the address that the client names. `timeout` applies until the
    /// upgrade, and `idle_timeout` after it. If not listed, WebSocket gets a 403, CONNECT gets a
    /// 405, and other upgrades are not forwarded. `"*"` allows every protocol except `h2c` and the
    /// others that replace HTTP itself; it does not include `connect`.
    ///
    /// Default: `["*"]`. From a host under `.skein` to a Service, those of that Service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrades: Option<Box<[UpgradeName]>>,
    /// The hash key for clusters that use `ring_hash` or `maglev`. Requests with the same key go to
    /// the same endpoint from every node and worker. Some keys move when the endpoints change, so
    /// use `sticky` for sessions.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub hash: Box<[HashSpec]>,
    /// Keeps each client at one endpoint with a cookie, so that adding an endpoint moves no
    /// session. `{}` enables it.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.7"))]
    pub sticky: Option<Box<StickySpec>>,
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
    pub error_pages: Box<[ErrorPageSpec]>,
    /// While this file exists, every request gets it, before any filter runs.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<Box<MaintenanceSpec>>,
    /// Which requests go to which access logs of Defaults.
    ///
    /// Default: the virtual host's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_log: Option<Box<LogSelection>>,
    /// Which requests are traced.
    ///
    /// Default: the virtual host's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tracing: Option<SamplingSpec>,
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
            buffering,
            retry,
            upgrades,
            hash,
            sticky,
            mirror,
            subset,
            headers,
            error_pages,
            maintenance,
            access_log,
            tracing: _,
        } = self;
        self.require_one_action(at);
        validate_name(name.as_ref(), at.field("name"));
        match to {
            Some(to) => to.validate(at.field("to")),
            None => self.reject_forwarding_fields(at),
        }
        MirrorSpec::validate_all(mirror, at.field("mirror"));
        at.field("upgrades")
            .unique(upgrades.as_deref().unwrap_or_default());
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
        BufferingSpec::validate(buffering.as_deref(), at.field("buffering"));
        ErrorPageSpec::validate_all(error_pages, at.field("error_pages"));
        MaintenanceSpec::validate(maintenance.as_deref(), at.field("maintenance"));
        if let Some(selection) = access_log {
            selection.validate(at.field("access_log"));
        }
        HashSpec::validate_all(hash, at.field("hash"));
        if let Some(sticky) = sticky {
            sticky.validate(at.field("sticky"));
        }
        at.field("subset").label_names(subset);
    }

    fn require_one_action(&self, at: Validator<'_>) {
        at.reject_if(
            !exactly_one(&[
                self.to.is_some() || self.files.is_some(),
                self.redirect.is_some(),
                self.respond.is_some(),
            ]),
            "a route needs exactly one action; set `to: <cluster>`, `redirect` or `respond`, or \
             serve `files`",
        );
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
            max_request_body: _,
            buffering,
            retry,
            upgrades,
            hash,
            sticky,
            mirror,
            subset,
            headers,
            error_pages: _,
            maintenance: _,
            access_log: _,
            tracing: _,
        } = self;
        for (field, is_set) in [
            ("timeout", timeout.is_some()),
            ("idle_timeout", idle_timeout.is_some() && files.is_none()),
            (
                "max_stream_duration",
                max_stream_duration.is_some() && files.is_none(),
            ),
            ("buffering", buffering.is_some()),
            ("retry", retry.is_some()),
            (
                "upgrades",
                upgrades.as_ref().is_some_and(|it| !it.is_empty()),
            ),
            ("hash", !hash.is_empty()),
            ("sticky", sticky.is_some()),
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

fn validate_name(name: Option<&Name>, at: Validator<'_>) {
    at.reject_if(
        name.is_some_and(|name| name.as_str().bytes().all(|byte| byte.is_ascii_digit())),
        "a number stands for the position of an unnamed route; add a letter",
    );
}
