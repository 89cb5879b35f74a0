//! The HTTP version of a cluster and the options that go with it.

use serde_json::{Value, json};

use crate::envoy::extension::Extension;
use crate::envoy::http_options::{self, Side};
use crate::envoy::read::{Read, extend};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Security};
use crate::value;

pub(super) struct Protocol {
    /// `h1`, `h2` or `auto`.
    pub(super) http: &'static str,
    pub(super) auto_sni: bool,
    /// Fields of the Cluster's `connections`.
    pub(super) connections: Value,
    /// Fields of the Cluster.
    general: Value,
    http2: Value,
    preserves_case: bool,
}

impl Protocol {
    /// Reads `HttpProtocolOptions`, and its deprecated counterparts in the cluster itself.
    pub(super) fn of(cluster: Field<'_>) -> Self {
        let limit = cluster
            .number_of("max_requests_per_connection")
            .filter(|it| *it > 0);
        let mut protocol = Self {
            http: "h1",
            auto_sni: false,
            connections: json!({}),
            general: json!({}),
            http2: Value::Null,
            preserves_case: false,
        };
        extend(
            &mut protocol.connections,
            json!({ "max_requests_per_connection": limit }),
        );
        protocol.read_shared(cluster);
        protocol.read_versions(cluster);
        if cluster.keyword_of("protocol_selection").as_deref() == Some("USE_DOWNSTREAM_PROTOCOL") {
            cluster.drop_each(&["protocol_selection"], Routing, FIXED_VERSION);
        }
        let options = cluster.get("typed_extension_protocol_options");
        for (key, any) in options.map(Field::entries).unwrap_or_default() {
            match Extension::of_any(any).config {
                Some(options) if key.ends_with(".HttpProtocolOptions") => {
                    protocol.read_options(options)
                }
                _ => any.dropped(Routing, "only the options for HTTP are converted"),
            }
        }
        protocol
    }

    fn read_options(&mut self, options: Field<'_>) {
        self.read_shared(options);
        if let Some(explicit) = options.get("explicit_http_config") {
            // This replaces the version that the deprecated fields have set.
            self.http = "h1";
            self.read_versions(explicit);
        }
        if let Some(mirrored) = options.get("use_downstream_protocol_config") {
            self.read_versions(mirrored);
            mirrored.differs(Routing, FIXED_VERSION);
        }
        if let Some(auto) = options.get("auto_config") {
            self.read_versions(auto);
            auto.drop_all(&[(
                "alternate_protocols_cache_options",
                Behavior,
                "HTTP/3 is not used",
            )]);
            self.http = "auto";
        }
        for filter in options.list("http_filters") {
            if !Extension::of(filter).is("UpstreamCodec", "upstream_codec") {
                filter.dropped(
                    Routing,
                    "upstream filters do not run; use `filters` on the routes",
                );
            }
        }
        options.drop_each(
            &["request_mirror_policies", "hash_policy", "retry_policy"],
            Routing,
            "Skein has this setting on routes only; add it to those that use the cluster",
        );
        options.drop_all(&[
            (
                "header_validation_config",
                Behavior,
                "responses are validated by Skein's own rules",
            ),
            (
                "outlier_detection",
                Behavior,
                "only 5xx responses count as errors",
            ),
        ]);
    }

    fn read_versions(&mut self, parent: Field<'_>) {
        if let Some(http1) = parent.get("http_protocol_options") {
            self.preserves_case = http_options::http1(http1, Side::Upstream);
        }
        if let Some(http2) = parent.get("http2_protocol_options") {
            self.http = "h2";
            self.http2 = http_options::http2_limits(http2);
            extend(
                &mut self.connections,
                json!({ "connection_keepalive": http_options::http2(http2) }),
            );
        }
        parent.drop_all(&[(
            "http3_protocol_options",
            Routing,
            "upstreams get HTTP over TCP, not HTTP/3",
        )]);
    }

    fn read_shared(&mut self, parent: Field<'_>) {
        if let Some(upstream) = parent.get("upstream_http_protocol_options") {
            self.auto_sni = upstream.flag_of("auto_sni") == Some(true);
            if upstream.flag_of("auto_san_validation") == Some(true) && !self.auto_sni {
                let consequence = "the certificate is checked against the server name, not the \
                                   request's host; set `tls.auto_sni`";
                upstream.drop_each(&["auto_san_validation"], Security, consequence);
            }
            upstream.drop_all(&[(
                "override_auto_sni_header",
                Routing,
                "the server name is the request's host",
            )]);
        }
        let Some(common) = parent.get("common_http_protocol_options") else {
            return;
        };
        common.same_all(&["headers_with_underscores_action"]);
        common.drop_all(&[
            (
                "max_connection_duration_jitter",
                Behavior,
                "the duration has no jitter",
            ),
            (
                "max_stream_duration",
                Behavior,
                "set `max_stream_duration` on the routes instead",
            ),
        ]);
        let headers = common.number_of("max_headers_count");
        let requests = common.number_of("max_requests_per_connection");
        let head_size = common.number_of("max_response_headers_kb");
        extend(
            &mut self.general,
            json!({
                "idle_timeout": common.timeout_of("idle_timeout"),
                "max_response_headers": headers.map(|it| it.clamp(1, 10_000)),
                "max_response_head_size": head_size.map(|it| value::size(it.clamp(1, 1024) << 10)),
            }),
        );
        extend(
            &mut self.connections,
            json!({
                "max_requests_per_connection": requests.filter(|it| *it > 0),
                "max_connection_duration": common.nonzero_time_of("max_connection_duration"),
            }),
        );
    }

    /// The fields of the Cluster, other than `connections`.
    pub(super) fn settings(&self, has_tls: bool) -> Value {
        // Without TLS there is nothing to negotiate with, and Envoy's `auto_config` is invalid.
        let http = Some(self.http).filter(|it| *it == "h2" || (*it == "auto" && has_tls));
        let preserves_case = self.preserves_case && self.http != "h2";
        // Without the field, gRPC calls in plain text would use HTTP/2.
        let version = http.or_else(|| (!has_tls).then_some("h1"));
        let mut settings =
            json!({ "http": version, "preserve_header_case": preserves_case.then_some(true) });
        extend(&mut settings, json!({ "http2": http.map(|_| &self.http2) }));
        extend(&mut settings, self.general.clone());
        settings
    }
}

const FIXED_VERSION: &str = "the upstream gets one HTTP version, whichever the client uses; check \
                             that it supports the Cluster's `http`";
