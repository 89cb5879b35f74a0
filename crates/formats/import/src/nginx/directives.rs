//! What becomes of each directive. One that is not listed here closes its block.

use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;

use Treatment::{Converted, Differs, Ignored, Refused};
use proxy_syntax::Diagnostic;

use super::input::is_glob;
use super::syntax::{Directive, invalid, parse_size, parse_time, pieces};
use crate::finding::Finding;
use crate::finding::Impact::{self, Behavior, Routing, Security, Telemetry};

#[derive(Clone, Copy)]
enum Treatment {
    /// With the least and the most arguments.
    Converted(usize, usize),
    /// Clients and upstreams see no difference.
    Ignored,
    Differs(Impact, &'static str),
    /// The block responds with 503.
    Refused(Impact, &'static str),
}

const MANY: usize = usize::MAX;
/// Skein's default limits.
const REQUEST_HEAD_BYTES: u64 = 60 * 1024;
const RESPONSE_HEAD_BYTES: u64 = 64 * 1024;
const BLOCKS: [&str; 9] = [
    "http",
    "stream",
    "location",
    "upstream",
    "if",
    "limit_except",
    "map",
    "geo",
    "types",
];

/// `name=value` takes precedence over `name`, and that over `prefix_*`.
const TABLE: &[(Treatment, &str)] = &[
    (
        Converted(0, 0),
        "http stream types internal break ip_hash least_conn",
    ),
    (
        Converted(1, 1),
        "upstream root alias charset default_type allow deny satisfy auth_basic auth_basic_user_file \
         auth_request proxy_pass grpc_pass proxy_hide_header grpc_hide_header \
         proxy_intercept_errors proxy_connect_timeout proxy_read_timeout proxy_timeout \
         grpc_connect_timeout grpc_read_timeout client_max_body_size client_header_timeout \
         proxy_next_upstream_tries gzip gzip_static gzip_min_length gzip_comp_level brotli \
         brotli_static ssl ssl_certificate ssl_certificate_key ssl_client_certificate \
         ssl_trusted_certificate ssl_verify_client ssl_reject_handshake ssl_preread http3 \
         proxy_ssl proxy_ssl_name proxy_ssl_verify proxy_ssl_trusted_certificate \
         proxy_ssl_certificate proxy_ssl_certificate_key grpc_ssl_name grpc_ssl_verify \
         grpc_ssl_trusted_certificate grpc_ssl_certificate grpc_ssl_certificate_key proxy_protocol \
         set_real_ip_from real_ip_header real_ip_recursive limit_req_status limit_conn_status \
         limit_req_dry_run limit_conn_dry_run proxy_buffering proxy_request_buffering",
    ),
    (
        Converted(1, 2),
        "location return expires geo hash proxy_redirect proxy_cookie_path proxy_cookie_domain \
         keepalive_timeout",
    ),
    (
        Converted(2, 2),
        "set map proxy_set_header grpc_set_header auth_request_set limit_conn limit_conn_zone",
    ),
    (Converted(2, 3), "add_header rewrite"),
    (
        Converted(0, MANY),
        "server random access_log=off access_log=/dev/null",
    ),
    (
        Converted(1, MANY),
        "listen server_name if index limit_except limit_req limit_req_zone gzip_types brotli_types \
         ssl_protocols proxy_next_upstream more_set_headers more_clear_headers",
    ),
    (Converted(2, MANY), "try_files error_page"),
    (
        Ignored,
        "user pid daemon master_process worker_* events env load_module pcre_jit thread_pool \
         lock_file timer_resolution error_log log_format log_not_found log_subrequest rewrite_log \
         uninitialized_variable_warn open_* sendfile sendfile_max_chunk tcp_nopush tcp_nodelay aio \
         aio_write directio output_buffers postpone_output read_ahead types_hash_* \
         server_names_hash_* map_hash_* variables_hash_* proxy_headers_hash_* server_tokens zone \
         keepalive keepalive_* lingering_* reset_timedout_connection connection_pool_size \
         request_pool_size client_body_buffer_size client_body_temp_path \
         client_body_in_single_buffer client_body_in_file_only client_header_buffer_size \
         large_client_header_buffers underscores_in_headers ignore_invalid_headers \
         chunked_transfer_encoding=on http2 http2_* http3_* quic_* resolver_timeout \
         proxy_http_version proxy_buffer_size proxy_buffers proxy_busy_buffers_size proxy_temp_* \
         proxy_max_temp_file_size proxy_socket_keepalive proxy_pass_header proxy_ignore_headers \
         proxy_cache_* proxy_no_cache proxy_ssl_server_name=on proxy_ssl_session_reuse \
         grpc_buffer_size grpc_socket_keepalive grpc_ssl_server_name=on fastcgi_* uwsgi_* scgi_* \
         gzip_* brotli_* ssl_session_* ssl_dhparam ssl_prefer_server_ciphers ssl_buffer_size \
         ssl_stapling_* limit_req_log_level limit_conn_log_level autoindex_* sub_filter_* \
         absolute_redirect=on port_in_redirect=on charset_types msie_padding preread_* ntlm \
         source_charset=utf-8 etag=on merge_slashes=on \
         proxy_pass_request_headers=on proxy_pass_request_body=on autoindex=off \
         proxy_cache=off proxy_store=off ssi=off ssl_stapling=off ssl_early_data=off mirror=off \
         modsecurity=off server_name_in_redirect=off disable_symlinks=off limit_rate=0 \
         recursive_error_pages=off proxy_ignore_client_abort=off gzip_vary=on gzip_proxied=any \
         gzip_disable=msie6 ssl_session_tickets=on",
    ),
    (
        Differs(
            Telemetry,
            "access logs are not converted; set `access_log` in the Defaults",
        ),
        "access_log",
    ),
    (
        Differs(Telemetry, "not converted; use Skein's metrics and tracing"),
        "stub_status status_zone vhost_traffic_status_* opentracing opentracing_* otel_*",
    ),
    (
        Differs(
            Behavior,
            "Skein has no cache, so every request reaches the upstream",
        ),
        "proxy_cache proxy_store slice",
    ),
    (
        Differs(
            Behavior,
            "Skein uses its own TLS settings: AEAD ciphers with forward secrecy, no stapling and no 0-RTT",
        ),
        "ssl_ciphers ssl_ecdh_curve ssl_stapling ssl_early_data ssl_conf_command ssl_verify_depth \
         proxy_ssl_protocols proxy_ssl_ciphers proxy_ssl_verify_depth",
    ),
    (
        Differs(
            Behavior,
            "a route has one idle timeout for both directions, which is taken from the read timeout",
        ),
        "send_timeout client_body_timeout proxy_send_timeout grpc_send_timeout",
    ),
    (
        Differs(
            Behavior,
            "names are resolved by the node's resolvers, when their TTL expires or a connect fails",
        ),
        "resolver",
    ),
    (
        Differs(Behavior, "ranges are left to the upstream"),
        "proxy_force_ranges",
    ),
    (
        Differs(
            Behavior,
            "a redirect to a path keeps the host that the client sent",
        ),
        "server_name_in_redirect",
    ),
    (
        Differs(
            Behavior,
            "a redirect to a path keeps the port that the client sent",
        ),
        "port_in_redirect",
    ),
    (
        Differs(
            Behavior,
            "only a redirect to a fixed path stays relative, and others get the request's scheme and host; list any load balancer that ends TLS in `trusted_proxies`",
        ),
        "absolute_redirect",
    ),
    (
        Differs(Behavior, "a response of unknown length is sent chunked"),
        "chunked_transfer_encoding",
    ),
    (
        Differs(Behavior, "an upstream that has a name gets it as SNI"),
        "proxy_ssl_server_name grpc_ssl_server_name",
    ),
    (
        Differs(
            Behavior,
            "every client that accepts a compressed response gets one, with `Vary: Accept-Encoding`",
        ),
        "gzip_vary gzip_proxied gzip_disable",
    ),
    (
        Differs(
            Behavior,
            "Skein issues session tickets, with keys that it rotates",
        ),
        "ssl_session_tickets",
    ),
    (
        Differs(Behavior, "bandwidth is not limited"),
        "limit_rate limit_rate_after proxy_limit_rate proxy_upload_rate proxy_download_rate",
    ),
    (
        Differs(
            Behavior,
            "Skein has no such setting, and uses its own default",
        ),
        "etag if_modified_since max_ranges proxy_ignore_client_abort \
         proxy_next_upstream_timeout grpc_next_upstream proxy_responses recursive_error_pages \
         auth_delay gunzip",
    ),
    (
        Differs(
            Behavior,
            "routes match with slashes merged, and the path is forwarded as it was sent; the redirect that adds a directory's final slash merges them",
        ),
        "merge_slashes",
    ),
    (
        Differs(
            Routing,
            "directories are not listed; one without an index file gets a 403",
        ),
        "autoindex",
    ),
    (
        Differs(Routing, "bodies are sent unchanged"),
        "sub_filter subs_filter ssi ssi_* add_before_body add_after_body source_charset",
    ),
    (
        Differs(Routing, "not converted"),
        "mail mirror mirror_request_body proxy_bind sticky health_check add_trailer",
    ),
    (
        Differs(Security, "cookies keep the upstream's flags"),
        "proxy_cookie_flags",
    ),
    (
        Refused(
            Routing,
            "Skein forwards only HTTP and gRPC; let the application serve HTTP",
        ),
        "fastcgi_pass uwsgi_pass scgi_pass memcached_pass",
    ),
    // These are reported where they take effect, which they do not in the target of `auth_request`.
    (
        Converted(1, 1),
        "proxy_pass_request_body proxy_pass_request_headers proxy_method",
    ),
    // These only define variables, whose uses are reported.
    (Ignored, "split_clients valid_referers geoip_* geoip2"),
];

static TREATMENTS: LazyLock<HashMap<&str, Treatment>> = LazyLock::new(|| {
    TABLE
        .iter()
        .flat_map(|(treatment, names)| names.split(' ').map(|it| (it, *treatment)))
        .collect()
});

fn treatment(directive: &Directive, parent: &str) -> Treatment {
    let name = &directive.name;
    if name == "include" {
        // Further in, the files may hold access rules. Red Hat's `default.d` is usually empty.
        let is_optional =
            matches!(parent, "main" | "http" | "stream") || directive.arg(0).contains("default.d/");
        return match is_optional && is_glob(directive.arg(0)) {
            true => Differs(
                Behavior,
                "no file matches; if some do where nginx runs, import the output of `nginx -T`",
            ),
            false => Refused(
                Security,
                "the file was not found; import the output of `nginx -T`",
            ),
        };
    }
    // It defines a variable, whose uses outside a sign-in URL are reported.
    if name == "set_escape_uri"
        && matches!(&directive.args[..], [to, from] if !from.contains(to.as_str()))
    {
        return Ignored;
    }
    let exceeds = |index, max| parse_size(directive.arg(index)).is_some_and(|size| size > max);
    if name == "large_client_header_buffers" && exceeds(1, REQUEST_HEAD_BYTES) {
        return Differs(
            Behavior,
            "a request head above 60 KiB gets a 431; set `max_head_size` in the Defaults",
        );
    }
    if matches!(&**name, "proxy_buffer_size" | "grpc_buffer_size")
        && exceeds(0, RESPONSE_HEAD_BYTES)
    {
        return Differs(
            Behavior,
            "a response head above 64 KiB becomes a 502; set the Cluster's `max_response_head_size`",
        );
    }
    let exact = [
        format!("{name}={}", directive.arg(0).to_ascii_lowercase()),
        name.clone(),
    ];
    let prefixes = name
        .match_indices('_')
        .take(4)
        .map(|(at, _)| format!("{}_*", &name[..at]));
    let found = exact
        .into_iter()
        .chain(prefixes)
        .find_map(|it| TREATMENTS.get(&*it).copied());
    found.unwrap_or(Refused(
        Security,
        "not supported, and it may restrict access; remove it if it does not",
    ))
}

pub(super) fn finding(directive: &Directive, impact: Impact, consequence: &str) -> Finding {
    Finding {
        location: directive.at.clone(),
        path: directive.name.clone(),
        impact,
        consequence: consequence.to_owned(),
    }
}

/// Validates the tree, reports what is not converted, and marks the blocks that this closes.
pub(super) fn check(main: &mut Directive) -> Result<Vec<Finding>, Vec<Diagnostic>> {
    let (mut defined, mut findings) = (HashSet::new(), Vec::new());
    collect_variables(main, &mut defined);
    check_block(main, &defined, &mut findings)?;
    Ok(findings)
}

fn collect_variables(directive: &Directive, defined: &mut HashSet<String>) {
    let name = match &*directive.name {
        "set" | "auth_request_set" => directive.args.first(),
        "map" | "geo" => directive.args.last(),
        _ => None,
    };
    defined.extend(name.map(|it| it.trim_start_matches('$').to_owned()));
    for child in directive.children() {
        collect_variables(child, defined);
    }
}

fn check_block(
    block: &mut Directive,
    defined: &HashSet<String>,
    findings: &mut Vec<Finding>,
) -> Result<(), Vec<Diagnostic>> {
    let is_table = matches!(&*block.name, "map" | "geo" | "types");
    for child in block
        .block
        .iter_mut()
        .flatten()
        .filter(|it| !is_table || it.name == "include")
    {
        let is_unset = |name: &&str| {
            name.starts_with(|c: char| c.is_ascii_uppercase())
                && !name.contains(char::is_lowercase)
                && !defined.contains(*name)
        };
        let unset = child
            .args
            .iter()
            .flat_map(|it| pieces(it))
            .filter_map(|it| it.variable)
            .find(is_unset);
        let (impact, reason) = match (treatment(child, &block.name), unset) {
            // Without its semicolon, an ignored directive would swallow the next one.
            (Ignored | Differs(..), _)
                if child.args.iter().skip(1).any(|it| {
                    matches!(&**it, "deny" | "location" | "auth_basic" | "proxy_pass")
                }) =>
            {
                return Err(invalid(
                    &child.at,
                    format!("`{}` is not terminated", child.name),
                    "add a `;`",
                ));
            }
            (Ignored, _) => continue,
            (Differs(impact, text), _) => {
                findings.push(finding(child, impact, text));
                continue;
            }
            (_, Some(name)) => (
                Routing,
                format!("${{{name}}} has no value; pass --env {name}=VALUE"),
            ),
            (Refused(impact, text), _) => (impact, text.to_owned()),
            (Converted(least, most), None) => {
                check_form(
                    child,
                    &block.name,
                    (least..=most).contains(&child.args.len()),
                )?;
                check_block(child, defined, findings)?;
                continue;
            }
        };
        let result = match &*block.name {
            "main" => String::new(),
            name => format!("; until then, this `{name}` block refuses requests"),
        };
        findings.push(finding(child, impact, &format!("{reason}{result}")));
        block.is_closed = true;
    }
    block.index();
    Ok(())
}

fn check_form(
    directive: &Directive,
    parent: &str,
    has_valid_count: bool,
) -> Result<(), Vec<Diagnostic>> {
    let (name, first) = (&*directive.name, directive.arg(0));
    let parents: &[&str] = match name {
        "http" | "stream" => &["main"],
        "server" => &["http", "stream", "upstream"],
        "upstream" | "map" | "geo" | "limit_req_zone" | "limit_conn_zone" => &["http", "stream"],
        "listen" | "server_name" => &["server"],
        "location" | "if" | "try_files" => &["server", "location"],
        "alias" | "limit_except" | "internal" => &["location"],
        "return" | "rewrite" | "set" => &["server", "location", "if"],
        _ => &[
            "http",
            "stream",
            "upstream",
            "server",
            "location",
            "if",
            "limit_except",
        ],
    };
    let is_block = BLOCKS.contains(&name) || (name == "server" && parent != "upstream");
    let is_valid = match name {
        "client_max_body_size" | "gzip_min_length" => parse_size(first).is_some(),
        "location" => directive.args.len() == 1 || ["=", "~", "~*", "^~"].contains(&first),
        "rewrite" => ["", "last", "break", "redirect", "permanent"].contains(&directive.arg(2)),
        "add_header" => ["", "always"].contains(&directive.arg(2)),
        _ => !name.ends_with("_timeout") || parse_time(first).is_some(),
    };
    let problem = if !parents.contains(&parent) {
        "is not allowed here"
    } else if !has_valid_count || is_block != directive.block.is_some() {
        "has the wrong number of arguments, or lacks its `;` or `{`"
    } else if !is_valid {
        "has an invalid value"
    } else {
        return Ok(());
    };
    Err(invalid(
        &directive.at,
        format!("`{name}` {problem}"),
        "check the file with `nginx -t`",
    ))
}
