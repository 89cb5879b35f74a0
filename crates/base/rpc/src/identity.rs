//! The client identity from the TLS handshake.

use std::sync::Arc;

use tls::{ClientIdentity, PeerCertificate};
use tonic::codegen::http::Extensions;

use crate::service::{Answering, Call, Handler};

/// The Common Name of the client's verified certificate. It is added to the extensions of every
/// call on that connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommonName(pub Arc<str>);

/// The client's certificate from the mesh's CA, given the extensions of a call.
pub fn peer(extensions: &Extensions) -> Option<&PeerCertificate> {
    extensions.get::<ClientIdentity>()?.certificate()
}

/// Wraps `handler` so that every call carries the client's Common Name, if there is one, and on a
/// port with mesh credentials its [`ClientIdentity`].
pub(crate) fn with_identity(
    handler: Arc<dyn Handler>,
    client: &ClientIdentity,
    is_mesh_port: bool,
) -> Arc<dyn Handler> {
    let name = client.common_name().map(|name| CommonName(name.into()));
    let client = is_mesh_port.then(|| client.clone());
    if name.is_none() && client.is_none() {
        return handler;
    }
    Arc::new(WithIdentity {
        handler,
        name,
        client,
    })
}

struct WithIdentity {
    handler: Arc<dyn Handler>,
    name: Option<CommonName>,
    client: Option<ClientIdentity>,
}

impl Handler for WithIdentity {
    fn handle(&self, mut call: Call) -> Answering {
        if let Some(name) = &self.name {
            call.extensions_mut().insert(name.clone());
        }
        if let Some(client) = &self.client {
            call.extensions_mut().insert(client.clone());
        }
        self.handler.handle(call)
    }
}
