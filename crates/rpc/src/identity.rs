//! What the TLS handshake proved about a client.

use std::sync::Arc;

use crate::service::{Answer, Answering, Call};

/// The Common Name of the verified certificate that the client presented. It is among the
/// extensions of every call on such a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommonName(pub Arc<str>);

/// `answers` for one connection, whose client may have a name.
pub(crate) fn identified(answers: Arc<dyn Answer>, name: Option<&str>) -> Arc<dyn Answer> {
    let Some(name) = name else { return answers };
    let name = CommonName(name.into());
    Arc::new(Identified { answers, name })
}

struct Identified {
    answers: Arc<dyn Answer>,
    name: CommonName,
}

impl Answer for Identified {
    fn answer(&self, mut call: Call) -> Answering {
        call.extensions_mut().insert(self.name.clone());
        self.answers.answer(call)
    }
}
