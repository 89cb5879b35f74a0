//! What the TLS handshake proved about a client.

use std::sync::Arc;

use crate::service::{Answering, Call, Handler};

/// The Common Name of the verified certificate that the client presented. It is among the
/// extensions of every call on such a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommonName(pub Arc<str>);

/// `answers` for one connection, whose client may have a name.
pub(crate) fn with_identity(handler: Arc<dyn Handler>, name: Option<&str>) -> Arc<dyn Handler> {
    let Some(name) = name else { return handler };
    let name = CommonName(name.into());
    Arc::new(WithIdentity { handler, name })
}

struct WithIdentity {
    handler: Arc<dyn Handler>,
    name: CommonName,
}

impl Handler for WithIdentity {
    fn handle(&self, mut call: Call) -> Answering {
        call.extensions_mut().insert(self.name.clone());
        self.handler.handle(call)
    }
}
