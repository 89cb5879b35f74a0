//! The client identity from the TLS handshake.

use std::sync::Arc;

use crate::service::{Answering, Call, Handler};

/// The Common Name of the client's verified certificate. It is added to the extensions of every
/// call on that connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommonName(pub Arc<str>);

/// Wraps `handler` so that every call carries the client's Common Name, if there is one.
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
