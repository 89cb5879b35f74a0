//! The bootstrap documents of Envoy and of gRPC.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use model::HostPort;
use serde_json::{Value, json};
use xds_resources::REGEX_PROGRAM_SIZE_MAX;

/// No Cluster can have this name, because theirs contain a slash.
const XDS_CLUSTER: &str = "skein-xds";

/// What both kinds of bootstrap contain.
pub(super) struct Client {
    pub(super) name: String,
    pub(super) labels: BTreeMap<String, String>,
    /// At least one.
    pub(super) servers: Vec<HostPort>,
}

/// A client's certificate, its key, and the CA of the servers.
pub(super) struct TlsParts<T> {
    pub(super) certificate: T,
    pub(super) key: T,
    pub(super) ca: T,
}

impl TlsParts<PathBuf> {
    pub(super) fn in_dir(dir: &Path) -> Self {
        Self {
            certificate: dir.join("cert.pem"),
            key: dir.join("key.pem"),
            ca: dir.join("ca.pem"),
        }
    }
}

/// How a client gets its credentials, and recognizes a server.
pub(super) enum ClientTls {
    /// From the built-in CA. Only Envoy can use this form.
    Inline {
        pem: TlsParts<String>,
        trust_domain: String,
    },
    Files(TlsParts<PathBuf>),
}

/// The settings that only Envoy has.
pub(super) struct EnvoyOptions {
    pub(super) delta: bool,
    pub(super) admin: Option<SocketAddr>,
    pub(super) tls: Option<ClientTls>,
}

pub(super) fn envoy(client: &Client, options: &EnvoyOptions) -> Value {
    // Envoy would otherwise start without listeners after 15 s, and report that it is ready.
    let from_ads =
        json!({ "ads": {}, "resource_api_version": "V3", "initial_fetch_timeout": "0s" });
    let runtime = json!({ "re2.max_program_size.error_level": REGEX_PROGRAM_SIZE_MAX });
    let mut bootstrap = json!({
        "node": node(client),
        "dynamic_resources": {
            "ads_config": {
                "api_type": if options.delta { "DELTA_GRPC" } else { "GRPC" },
                "transport_api_version": "V3",
                "set_node_on_first_message_only": true,
                "grpc_services": [{ "envoy_grpc": { "cluster_name": XDS_CLUSTER } }],
            },
            "cds_config": from_ads,
            "lds_config": from_ads,
        },
        "static_resources": { "clusters": [xds_cluster(client, options.tls.as_ref())] },
        "layered_runtime": { "layers": [{ "name": "skein", "static_layer": runtime }] },
    });
    if let Some(admin) = options.admin {
        bootstrap["admin"] = json!({ "address": socket_address(&admin.into()) });
    }
    bootstrap
}

pub(super) fn grpc(client: &Client, tls: Option<&TlsParts<PathBuf>>, ipv4_target: bool) -> Value {
    let credentials = match tls {
        Some(files) => json!({
            "type": "tls",
            "config": {
                "ca_certificate_file": files.ca.display().to_string(),
                "certificate_file": files.certificate.display().to_string(),
                "private_key_file": files.key.display().to_string(),
            },
        }),
        None => json!({ "type": "insecure" }),
    };
    let mut targets = Vec::from_iter(client.servers.iter().map(HostPort::to_string));
    // gRPC moves to a later entry only while it lacks a resource, but between the addresses of one
    // target at any time. Only the C core and grpc-js have this scheme.
    if ipv4_target {
        targets.insert(0, format!("ipv4:{}", targets.join(",")));
    }
    let server = |target: String| {
        json!({
            "server_uri": target,
            "channel_creds": [credentials],
            "server_features": ["xds_v3"],
        })
    };
    json!({
        "xds_servers": Vec::from_iter(targets.into_iter().map(server)),
        "node": node(client),
    })
}

fn node(client: &Client) -> Value {
    // grpc-js requires a locality, even an empty one.
    let mut node = json!({ "id": client.name, "cluster": client.name, "locality": {} });
    if !client.labels.is_empty() {
        node["metadata"] = json!({ "labels": client.labels });
    }
    if let Some(zone) = client.labels.get("zone") {
        node["locality"] = json!({ "zone": zone });
    }
    node
}

fn xds_cluster(client: &Client, tls: Option<&ClientTls>) -> Value {
    let endpoint = |server| json!({ "endpoint": { "address": socket_address(server) } });
    let endpoints = Vec::from_iter(client.servers.iter().map(endpoint));
    let mut cluster = json!({
        "name": XDS_CLUSTER,
        "connect_timeout": "2s",
        "load_assignment": {
            "cluster_name": XDS_CLUSTER,
            "endpoints": [{ "lb_endpoints": endpoints }],
        },
        "typed_extension_protocol_options": {
            "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": {
                "@type": "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
                "explicit_http_config": {
                    "http2_protocol_options": {
                        "connection_keepalive": { "interval": "15s", "timeout": "5s" },
                    },
                },
            },
        },
    });
    if client.servers.iter().any(|it| it.socket_addr().is_none()) {
        cluster["type"] = json!("STRICT_DNS");
        cluster["dns_lookup_family"] = json!("V4_PREFERRED");
    }
    if let Some(tls) = tls {
        cluster["transport_socket"] = transport_socket(tls, &client.servers);
    }
    cluster
}

fn transport_socket(tls: &ClientTls, servers: &[HostPort]) -> Value {
    let (sources, names) = match tls {
        ClientTls::Inline { pem, trust_domain } => {
            // Agents, logins and services have certificates from the same CA.
            let prefix = format!("spiffe://{trust_domain}/server/");
            let parts = [&pem.certificate, &pem.key, &pem.ca];
            let name = json!({ "san_type": "URI", "matcher": { "prefix": prefix } });
            (parts.map(|pem| json!({ "inline_string": pem })), vec![name])
        }
        ClientTls::Files(files) => {
            let parts = [&files.certificate, &files.key, &files.ca];
            let sources = parts.map(|path| json!({ "filename": path.display().to_string() }));
            (sources, servers.iter().map(subject_alt_name).collect())
        }
    };
    let [certificate, key, ca] = sources;
    json!({
        "name": "envoy.transport_sockets.tls",
        "typed_config": {
            "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext",
            "common_tls_context": {
                "alpn_protocols": ["h2"],
                "tls_params": { "tls_maximum_protocol_version": "TLSv1_3" },
                "tls_certificates": [{ "certificate_chain": certificate, "private_key": key }],
                "validation_context": { "trusted_ca": ca, "match_typed_subject_alt_names": names },
            },
        },
    })
}

fn subject_alt_name(server: &HostPort) -> Value {
    let kind = match server.socket_addr() {
        Some(_) => "IP_ADDRESS",
        None => "DNS",
    };
    json!({ "san_type": kind, "matcher": { "exact": server.host().to_string() } })
}

fn socket_address(address: &HostPort) -> Value {
    let (host, port) = (address.host().to_string(), address.port());
    json!({ "socket_address": { "address": host, "port_value": port } })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(servers: &[&str]) -> Client {
        Client {
            name: "edge".to_owned(),
            labels: [("zone".to_owned(), "a".to_owned())].into(),
            servers: servers.iter().map(|it| it.parse().unwrap()).collect(),
        }
    }

    fn files() -> TlsParts<PathBuf> {
        TlsParts::in_dir(Path::new("/tls"))
    }

    #[test]
    fn envoy_resolves_and_verifies_the_names_of_the_servers() {
        let options = EnvoyOptions {
            delta: false,
            admin: None,
            tls: Some(ClientTls::Files(files())),
        };
        let bootstrap = envoy(&client(&["[::1]:1", "n2.example:2"]), &options);
        assert_eq!(bootstrap["node"]["locality"]["zone"], "a");
        let cluster = &bootstrap["static_resources"]["clusters"][0];
        assert_eq!(cluster["type"], "STRICT_DNS");
        let context = &cluster["transport_socket"]["typed_config"]["common_tls_context"];
        let expected = json!([
            { "san_type": "IP_ADDRESS", "matcher": { "exact": "::1" } },
            { "san_type": "DNS", "matcher": { "exact": "n2.example" } },
        ]);
        let names = &context["validation_context"]["match_typed_subject_alt_names"];
        assert_eq!(*names, expected);
    }

    #[test]
    fn grpc_gets_one_target_for_all_servers_only_on_request() {
        let client = client(&["127.0.0.1:1", "127.0.0.2:1"]);
        let first = |is_one| grpc(&client, None, is_one)["xds_servers"][0]["server_uri"].clone();
        assert_eq!(first(true), "ipv4:127.0.0.1:1,127.0.0.2:1");
        assert_eq!(first(false), "127.0.0.1:1");
    }
}
