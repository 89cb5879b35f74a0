//! The certificate files of each port, and the flags that name them.

use std::path::PathBuf;

use tls::PemSource;

use super::OptionsError;

/// The PEM files for one port's TLS. Without any, the port uses plaintext.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The port's certificate.
    pub cert: Option<PathBuf>,
    /// Its private key.
    pub key: Option<PathBuf>,
    /// The CA that client certificates are verified against.
    pub trusted_ca: Option<PathBuf>,
}

/// The flags that set one port's [`TlsFiles`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TlsFlags {
    cert: &'static str,
    key: &'static str,
    trusted_ca: &'static str,
}

pub(super) const CLIENT_TLS: TlsFlags = TlsFlags {
    cert: "--client-cert-file",
    key: "--client-key-file",
    trusted_ca: "--client-trusted-ca-file",
};

pub(super) const PEER_TLS: TlsFlags = TlsFlags {
    cert: "--peer-cert-file",
    key: "--peer-key-file",
    trusted_ca: "--peer-trusted-ca-file",
};

pub(super) const ADMIN_TLS: TlsFlags = TlsFlags {
    cert: "--admin-cert-file",
    key: "--admin-key-file",
    trusted_ca: "--admin-trusted-ca-file",
};

pub(super) const XDS_TLS: TlsFlags = TlsFlags {
    cert: "--xds-cert-file",
    key: "--xds-key-file",
    trusted_ca: "--xds-trusted-ca-file",
};

impl TlsFiles {
    /// Whether any of the files is set.
    pub fn is_configured(&self) -> bool {
        self.cert.is_some() || self.key.is_some() || self.trusted_ca.is_some()
    }

    pub(super) fn validate(&self, flags: TlsFlags) -> Result<(), OptionsError> {
        let missing = match (&self.cert, &self.key) {
            (None, _) if self.is_configured() => Some(flags.cert),
            (Some(_), None) => Some(flags.key),
            _ => None,
        };
        let given = [
            self.key.as_ref().map(|_| flags.key),
            self.cert.as_ref().map(|_| flags.cert),
            self.trusted_ca.as_ref().map(|_| flags.trusted_ca),
        ];
        match (missing, given.into_iter().flatten().next()) {
            (Some(missing), Some(given)) => Err(OptionsError::IncompleteTls { given, missing }),
            _ => Ok(()),
        }
    }

    /// Validates the files of a port that always uses mutual TLS.
    pub(super) fn validate_mutual(&self, flags: TlsFlags) -> Result<(), OptionsError> {
        self.validate(flags)?;
        if self.cert.is_some() && self.trusted_ca.is_none() {
            return Err(OptionsError::IncompleteTls {
                given: flags.cert,
                missing: flags.trusted_ca,
            });
        }
        Ok(())
    }

    pub(super) fn files(&self, flags: TlsFlags) -> Option<tls::TlsFiles> {
        let named = |setting, path: &Option<PathBuf>| {
            let path = path.as_ref()?;
            Some(PemSource::new(setting, path))
        };
        let identity = named(flags.cert, &self.cert).zip(named(flags.key, &self.key));
        self.is_configured().then(|| tls::TlsFiles {
            identity,
            trusted_ca: named(flags.trusted_ca, &self.trusted_ca),
        })
    }
}
