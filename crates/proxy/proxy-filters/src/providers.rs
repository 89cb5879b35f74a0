//! Tries the outside parties that filters depend on, with the filters' own clients.
//!
//! A check shares no state with the running filter, so cached keys cannot make it pass.

use std::sync::Arc;

use proxy_client::{Client, ClientOptions};
use proxy_config::HttpUrl;
use proxy_config::filter::FilterKind;
use proxy_config::filter::ext_authz::{ExtAuthz, Protocol, Service};
use proxy_config::filter::jwt::{Jwks, RemoteJwks};
use proxy_config::filter::oidc::Oidc;
use tokio::task::spawn_blocking;

use crate::api::provider::ProviderError;
use crate::node::NodeContext;
use crate::{ext_authz, jwks, oidc};

/// An outside party, and the settings that a filter calls it with.
#[derive(Debug, Clone)]
pub enum Provider {
    /// An OpenID provider.
    Oidc(Arc<Oidc>),
    /// A key server of `jwt`.
    Keys(Arc<RemoteJwks>),
    /// An authorization service.
    Authorization(Arc<ExtAuthz>),
}

impl Provider {
    /// Those of one filter.
    pub fn all_of(kind: &FilterKind) -> Vec<Self> {
        match kind {
            FilterKind::Oidc(it) => vec![Self::Oidc(it.clone())],
            FilterKind::ExtAuthz(it) => vec![Self::Authorization(it.clone())],
            FilterKind::Jwt(jwt) => {
                let remote = jwt.providers.iter().filter_map(|it| match &it.jwks {
                    Jwks::Remote(remote) => Some(Self::Keys(remote.clone())),
                    Jwks::Inline(_) | Jwks::Hmac(_) => None,
                });
                remote.collect()
            }
            _ => Vec::new(),
        }
    }

    /// `None` for a cluster.
    pub fn url(&self) -> Option<&HttpUrl> {
        match self {
            Self::Oidc(it) => Some(&it.issuer),
            Self::Keys(it) => Some(&it.url),
            Self::Authorization(it) => match &it.service {
                Service::Url(url) => Some(url),
                Service::Cluster(_) => None,
            },
        }
    }

    /// Whether both call the same party in the same way.
    pub fn is_called_like(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Oidc(a), Self::Oidc(b)) => {
                let [a, b] = [a, b].map(|it| {
                    let login = (
                        &it.scope,
                        &it.parameters,
                        &it.callback_path,
                        it.uses_userinfo,
                        &it.keep_claims,
                    );
                    (
                        &it.issuer,
                        &it.trusted_ca,
                        &it.client_id,
                        &it.client_secret,
                        &it.discovery_url,
                        &it.endpoints,
                        it.client_auth,
                        login,
                    )
                });
                a == b
            }
            (Self::Keys(a), Self::Keys(b)) => a == b,
            (Self::Authorization(a), Self::Authorization(b)) => {
                let [a, b] =
                    [a, b].map(|it| (&it.service, &it.protocol, &it.service_headers, it.timeout));
                a == b
            }
            _ => false,
        }
    }

    /// Calls it for a filter of `namespace` that serves `host`. This creates nothing there.
    pub async fn check(
        &self,
        namespace: &Arc<str>,
        host: &str,
        node: &NodeContext,
    ) -> Result<(), ProviderError> {
        let (ca, http2) = match self {
            Self::Oidc(it) => (it.trusted_ca.clone(), false),
            Self::Keys(it) => (it.trusted_ca.clone(), false),
            Self::Authorization(it) => (None, matches!(it.protocol, Protocol::Grpc(_))),
        };
        let client = spawn_blocking(move || Client::new(ClientOptions { ca, http2 }))
            .await
            .map_err(|error| ProviderError::Unclear(error.to_string()))?
            .map_err(|error| ProviderError::Failed(error.to_string()))?
            .restricted(node.permits_of(namespace));
        match self {
            Self::Oidc(it) => Box::pin(oidc::check(it, host, client, node)).await,
            Self::Keys(it) => Box::pin(jwks::check(it, &client))
                .await
                .map_err(ProviderError::Failed),
            Self::Authorization(it) => Box::pin(ext_authz::check(it, host, &client)).await,
        }
    }
}
