//! `skein import`: brings config and data from other products.

mod config;
mod etcd;
mod nginx;

use std::process::ExitCode;

use cli_base::client::runner::Remote;
use import::Product;

use self::config::{ImportConfig, ImportManifests};
use self::etcd::Etcd;
use self::nginx::ImportNginx;

/// Convert the config of nginx, Envoy, Istio or the Gateway API, or copy etcd's data
#[derive(Debug, clap::Subcommand)]
pub enum ImportCommand {
    /// Convert Envoy bootstrap files and xDS resource lists to Skein config
    #[command(after_help = "\
Examples:
  skein import envoy envoy.yaml > skein.yaml
  skein import envoy lds.yaml cds.yaml --cluster-endpoint api=10.0.0.5:8080 > skein.yaml")]
    Envoy(ImportConfig),
    /// Convert Istio resources to Skein config
    #[command(after_help = "\
Example:
  skein import istio manifests/ > skein.yaml")]
    Istio(ImportManifests),
    /// Convert Gateway API resources to Skein config
    #[command(after_help = "\
Example:
  skein import gateway-api gateway.yaml routes.yaml > skein.yaml")]
    GatewayApi(ImportManifests),
    /// Convert nginx config files, or the output of `nginx -T`, to Skein config
    #[command(after_help = "\
Examples:
  skein import nginx /etc/nginx/nginx.conf > skein.yaml
  skein import nginx default.conf.template --env PORT=8080 > skein.yaml")]
    Nginx(ImportNginx),
    Etcd(Box<Remote<Etcd>>),
}

impl ImportCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Envoy(command) => command.run(Product::Envoy, None),
            Self::Istio(command) => command.run(Product::Istio),
            Self::GatewayApi(command) => command.run(Product::GatewayApi),
            Self::Nginx(command) => command.run(),
            Self::Etcd(command) => command.run(),
        }
    }
}
