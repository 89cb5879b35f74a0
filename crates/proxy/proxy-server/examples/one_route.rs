//! A standalone proxy with one route, for profiling the request path without a store or gossip.
//!
//! Usage: `one_route LISTEN UPSTREAM [WORKERS [DEFAULTS]]`. With `-` as the upstream, the route
//! responds itself; `h2://ADDRESS` is reached over HTTP/2.
//! `DEFAULTS` are fields of that kind, such as `traffic_sample: false`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use model::ConfigRevision;
use proxy_config::compiled::{CompiledConfig, TargetNode};
use proxy_config::{ConfigSet, compile, parse_documents};
use proxy_server::{ProxyOptions, ProxyServer};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn config(listen: SocketAddr, upstream: &str, defaults: &str) -> Arc<CompiledConfig> {
    let (http, upstream) = upstream.split_once("://").unwrap_or(("h1", upstream));
    let routes = match upstream {
        "-" => "[{ respond: { status: 200, body: ok } }]".to_owned(),
        _ => format!(
            "[{{ to: upstream }}]\n---\nkind: Cluster\nname: upstream\nhttp: {http}\nendpoints: [\"{upstream}\"]"
        ),
    };
    let yaml = format!(
        "kind: Defaults\n{defaults}\n\
         ---\nkind: Listener\nname: edge\nbind: \"{listen}\"\nprotocol: http\n\
         ---\nkind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes: {routes}\n"
    );
    let mut set = ConfigSet::default();
    for resource in parse_documents("one route", &yaml).expect("valid YAML") {
        set.insert(resource);
    }
    let target = TargetNode {
        node: "one".parse().expect("a valid name"),
        labels: BTreeMap::new(),
        proxy_ip: listen.ip(),
    };
    compile(&set, &target, None, ConfigRevision(1)).config
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [listen, upstream, rest @ ..] = &*arguments else {
        return Err("usage: one_route LISTEN UPSTREAM [WORKERS [DEFAULTS]]".into());
    };
    let workers = rest.first().map_or(Ok(1), |count| count.parse())?;
    let proxy = ProxyServer::start(ProxyOptions {
        workers,
        ..ProxyOptions::default()
    })?;
    let config = config(
        listen.parse()?,
        upstream,
        rest.get(1).map_or("", String::as_str),
    );
    for outcome in proxy.apply(config).await {
        outcome.result?;
    }
    std::future::pending::<()>().await;
    Ok(())
}
