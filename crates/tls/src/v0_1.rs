//! The names under which release 0.1 offered a [`Dialer`](crate::Dialer)'s settings.
//!
//! They are hidden from the documentation but not deprecated, because a program may deny warnings.

use std::fmt;
use std::sync::Arc;

use crate::port::credentials::Credentials;
pub use crate::port::credentials::{PortKind as Use, RELOAD_INTERVAL as LOOK_EVERY};
use crate::source::TlsFiles;
pub use crate::source::{LoadError as Fault, PemSource as Named};

/// [`TlsFiles`], which an alias cannot provide because a field was renamed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Files {
    /// [`TlsFiles::identity`].
    pub own: Option<(Named, Named)>,
    /// [`TlsFiles::trusted_ca`].
    pub trusted_ca: Option<Named>,
}

impl From<Files> for TlsFiles {
    fn from(files: Files) -> Self {
        Self {
            identity: files.own,
            trusted_ca: files.trusted_ca,
        }
    }
}

/// [`CertificateStatus`](crate::CertificateStatus), in which a field was renamed too.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Standing {
    /// When the certificate expires, in seconds since the Unix epoch.
    pub expires: u64,
    /// The number of reloads.
    pub reloads: u64,
    /// Why the latest reload failed.
    pub refused: Option<Fault>,
}

#[doc(hidden)]
impl Named {
    /// [`Self::inline`].
    pub fn held(field: &'static str, resource: &str, text: impl Into<Arc<str>>) -> Self {
        Self::inline(field, resource, text)
    }

    /// [`Self::error`].
    pub fn fault(&self, cause: impl fmt::Display, remedy: &'static str) -> Fault {
        self.error(cause, remedy)
    }
}

#[doc(hidden)]
impl Credentials {
    /// [`Self::status`].
    pub fn standing(&self) -> Standing {
        let status = self.status();
        Standing {
            expires: status.expires,
            reloads: status.reloads,
            refused: status.reload_error,
        }
    }

    /// [`Self::watch_files`].
    pub async fn follow(self: Arc<Self>) {
        self.watch_files().await;
    }
}
