//! Lists the header values that come from Secrets, so that the proxy opens them without a search
//! through all routes.

use std::sync::Arc;

use super::{CompiledConfig, Projection};
use crate::kind::Kind;
use crate::kind::cluster::ClusterSpec;
use crate::kind::listener::Protocol;
use crate::kind::resource::ResourceId;
use crate::kind::virtual_host::VirtualHostSpec;
use crate::policy::headers::secret::SecretHeader;

impl Projection<'_> {
    /// Runs after [`Self::listeners`].
    pub(super) fn secret_headers(&self, config: &mut CompiledConfig) {
        for id in self.touched {
            match self
                .secret_headers_of(id, config)
                .filter(|it| !it.is_empty())
            {
                Some(headers) => config.secret_headers.insert(id.clone(), headers),
                None => config.secret_headers.remove(id),
            };
        }
    }

    fn secret_headers_of(
        &self,
        id: &ResourceId,
        config: &CompiledConfig,
    ) -> Option<Vec<Arc<SecretHeader>>> {
        Some(match id.kind {
            Kind::Defaults => {
                let headers = &config.defaults.tracing.as_ref()?.export.secret_headers;
                headers.iter().map(|(_, value)| value.clone()).collect()
            }
            Kind::Cluster => {
                let cluster = self.output::<ClusterSpec>(&id.name)?;
                cluster.headers.secrets().cloned().collect()
            }
            Kind::Listener => match &config.listeners.get(&id.name)?.protocol {
                Protocol::Http(http) => http.headers.secrets().cloned().collect(),
                _ => return None,
            },
            Kind::VirtualHost => {
                let host = self.output::<VirtualHostSpec>(&id.name)?;
                // All routes share the level of the host.
                let shared = &host.route_at(0)?.headers[0];
                let own = host
                    .routes()
                    .flat_map(|(_, route)| route.headers[1].secrets());
                shared.secrets().chain(own).cloned().collect()
            }
            _ => return None,
        })
    }
}
