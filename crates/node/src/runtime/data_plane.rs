//! The part of a node that carries traffic: the proxy, and what it goes by.
//!
//! Owns its start, before anything else is up. It can outlive everything else of a node, which `rejoin` needs.

use std::sync::Arc;

use mesh_gossip::KeyRing;
use proxy_dns::DnsDiscovery;
use proxy_server::{ProxyOptions, ProxyServer};

use crate::api::readiness::NeverOpened;
use crate::config::reconcile;
use crate::config::reconcile::InForce;
use crate::discovery::dns;
use crate::discovery::registrations::Registrations;
use crate::options::NodeOptions;
use crate::secrets::data_keys::DataKeys;
use crate::status::process;

/// What connections hang on. A clone is another handle.
#[derive(Clone)]
pub(crate) struct DataPlane {
    pub(crate) proxy: Arc<ProxyServer>,
    pub(crate) gossip_keys: KeyRing,
    /// What the private keys of certificates are sealed under.
    pub(crate) data_keys: DataKeys,
    pub(crate) active: Arc<InForce>,
    pub(crate) registrations: Arc<Registrations>,
    pub(crate) names: Arc<DnsDiscovery>,
}

impl DataPlane {
    /// A proxy with what this node ran last.
    pub(crate) async fn start(
        options: &NodeOptions,
        gossip_keys: KeyRing,
    ) -> Result<Self, proxy_server::StartError> {
        let data_keys = DataKeys::load(&options.data_dir, gossip_keys.clone());
        let proxy = Arc::new(ProxyServer::start(ProxyOptions {
            workers: options.workers,
            connections: process::clients_max(),
            private_keys: Arc::new(data_keys.clone()),
            ..ProxyOptions::default()
        })?);
        let mut active = match reconcile::from_disk(options) {
            Ok(active) => active,
            Err(error) => {
                tracing::error!(fault = %error, "no last-known-good config");
                reconcile::nothing(options)
            }
        };
        let registrations = Registrations::from_disk(&options.data_dir).unwrap_or_else(|error| {
            tracing::error!(fault = %error, "no registered endpoints of before");
            Registrations::empty()
        });
        proxy.set_discovered(registrations.endpoints());
        let config = Arc::clone(&active.compiled.config);
        let names = dns::start(options, &proxy, &config, dns::from_disk(options));
        if config.config_revision.0 > 0 {
            active.listeners = proxy.apply(Arc::clone(&config)).await;
            active.never_opened = NeverOpened::default().after(&[], &active.listeners);
            reconcile::tell_failed(&active.listeners);
            let (revision, listeners) = (config.config_revision, active.listeners.len());
            tracing::info!(%revision, listeners, "serving the last-known-good config");
        }
        Ok(Self {
            proxy,
            gossip_keys,
            data_keys,
            active: Arc::new(active),
            registrations: Arc::new(registrations),
            names: Arc::new(names),
        })
    }
}
