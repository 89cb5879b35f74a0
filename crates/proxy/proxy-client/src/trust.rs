//! The CAs that a client trusts. Their file is read off the runtime, and again as it is used, so
//! that a rotated CA needs no restart.

use std::sync::{Arc, LazyLock};
use std::time::Instant;

use model::CaSource;
use parking_lot::Mutex;
use tls::{ClientContext, ClientSettings, PemSource, RELOAD_INTERVAL, Version};
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;

use crate::message::Error;

/// A TLS context and the time when its file was last read.
pub(crate) struct Trust {
    /// Empty until the system's CAs are first needed. A node without them can still call `http`
    /// URLs.
    context: OnceCell<Arc<ClientContext>>,
    last_read: Mutex<Instant>,
}

impl Trust {
    /// The system's CAs, which all clients share.
    pub(crate) fn system() -> Arc<Self> {
        static SYSTEM: LazyLock<Arc<Trust>> = LazyLock::new(|| Arc::new(Trust::new(None)));
        Arc::clone(&SYSTEM)
    }

    pub(crate) fn load(ca: &CaSource) -> Result<Self, Error> {
        let source = match ca {
            CaSource::File(path) => PemSource::new("trusted_ca", &**path),
            CaSource::Secret { name, trusted_ca } => {
                let text = trusted_ca.clone();
                PemSource::inline("trusted_ca", &format!("Secret/{name}"), text)
            }
        };
        Ok(Self::new(Some(load_context(Some(source))?)))
    }

    fn new(context: Option<Arc<ClientContext>>) -> Self {
        Self {
            context: OnceCell::new_with(context),
            last_read: Mutex::new(Instant::now()),
        }
    }

    /// The context for a new connection. Its default ALPN protocol is `h2`.
    pub(crate) async fn context(&self) -> Result<&ClientContext, Error> {
        let load_system = || async {
            let loaded = spawn_blocking(|| load_context(None)).await;
            loaded.map_err(|error| Error::caused_by("cannot load the system's CAs", &error))?
        };
        let context = self.context.get_or_try_init(load_system).await?;
        if self.claim_reload() {
            let context = Arc::clone(context);
            // If the task fails, the previous CAs stay active.
            let _ = spawn_blocking(move || context.reload()).await;
        }
        Ok(context)
    }

    /// Returns true at most once per [`RELOAD_INTERVAL`].
    fn claim_reload(&self) -> bool {
        let mut last_read = self.last_read.lock();
        let is_due = last_read.elapsed() >= RELOAD_INTERVAL;
        if is_due {
            *last_read = Instant::now();
        }
        is_due
    }
}

fn load_context(ca: Option<PemSource>) -> Result<Arc<ClientContext>, Error> {
    let context = ClientContext::load(ClientSettings {
        ca,
        names: Vec::new(),
        pinned_sha256: Vec::new(),
        identity: None,
        min_version: Version::default(),
        alpn: vec!["h2".into()],
    });
    let context = context.map_err(|error| Error::Failed(error.to_string()))?;
    Ok(Arc::new(context))
}
