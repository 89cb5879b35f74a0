//! Creates a client from etcdctl's environment variables, which `skein env` prints for a login.

use std::ffi::OsString;

use tls::{Dialer, LoadError, PemSource, TlsFiles};

use crate::client::{Client, ClientOptions};
use crate::credentials::Credentials;
use crate::error::ClientError;

/// The environment does not describe a usable connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EnvError {
    /// This variable is required, alone or by another one, and is unset or empty.
    #[error("{0} is not set")]
    Missing(&'static str),
    /// This variable must hold text.
    #[error("{0} is not valid UTF-8")]
    NotUtf8(&'static str),
    /// A certificate, key or CA bundle cannot be loaded.
    #[error(transparent)]
    Tls(#[from] LoadError),
    /// An endpoint is invalid.
    #[error(transparent)]
    Endpoint(#[from] ClientError),
}

impl Client {
    /// Creates a client with the default timeouts from these variables:
    ///
    /// | variable | value |
    /// |---|---|
    /// | `ETCDCTL_ENDPOINTS` | endpoints, separated by commas; required |
    /// | `ETCDCTL_CACERT` | a CA bundle; for `https://`, the system's by default |
    /// | `ETCDCTL_CERT`, `ETCDCTL_KEY` | a client certificate and its key |
    /// | `ETCDCTL_USER`, `ETCDCTL_PASSWORD` | a user and its password, or `NAME:PASSWORD` in the first |
    ///
    /// The files are read once, so the client cannot reconnect after its certificate has expired.
    /// For a login, use [`Client::from_login`]. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// [`EnvError`] names the variable or the endpoint.
    pub fn from_env() -> Result<Self, EnvError> {
        Variables(&std::env::var_os).client()
    }
}

/// Looks up variables. An empty one counts as unset.
struct Variables<'a>(&'a dyn Fn(&'static str) -> Option<OsString>);

impl Variables<'_> {
    fn client(&self) -> Result<Client, EnvError> {
        let endpoints = self.text("ETCDCTL_ENDPOINTS")?;
        let endpoints = endpoints.ok_or(EnvError::Missing("ETCDCTL_ENDPOINTS"))?;
        let files = self.tls_files()?;
        let is_tls = files != TlsFiles::default() || endpoints.contains("https://");
        let options = ClientOptions {
            tls: is_tls.then(|| Dialer::tls(files)).transpose()?,
            credentials: self.credentials()?,
            ..ClientOptions::default()
        };
        Ok(Client::new(endpoints.split(','), options)?)
    }

    fn tls_files(&self) -> Result<TlsFiles, EnvError> {
        let file = |name| self.get(name).map(|path| PemSource::new(name, path));
        let identity = match (file("ETCDCTL_CERT"), file("ETCDCTL_KEY")) {
            (Some(_), None) => return Err(EnvError::Missing("ETCDCTL_KEY")),
            (None, Some(_)) => return Err(EnvError::Missing("ETCDCTL_CERT")),
            (certificate, key) => certificate.zip(key),
        };
        Ok(TlsFiles {
            identity,
            trusted_ca: file("ETCDCTL_CACERT"),
        })
    }

    fn credentials(&self) -> Result<Option<Credentials>, EnvError> {
        let Some(user) = self.text("ETCDCTL_USER")? else {
            return Ok(None);
        };
        let password = self.text("ETCDCTL_PASSWORD")?;
        let pair = match &password {
            Some(password) => Some((user.as_str(), password.as_str())),
            None => user.split_once(':'),
        };
        let (user, password) = pair.ok_or(EnvError::Missing("ETCDCTL_PASSWORD"))?;
        Ok(Some(Credentials {
            user: user.to_owned(),
            password: password.to_owned(),
        }))
    }

    fn get(&self, name: &'static str) -> Option<OsString> {
        (self.0)(name).filter(|value| !value.is_empty())
    }

    fn text(&self, name: &'static str) -> Result<Option<String>, EnvError> {
        let text = self.get(name).map(OsString::into_string).transpose();
        text.map_err(|_| EnvError::NotUtf8(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a client from `NAME=VALUE` pairs whose names lack the prefix.
    fn client(pairs: &str) -> Result<Client, EnvError> {
        let lookup = |name: &'static str| {
            let mut pairs = pairs.split(' ').filter_map(|pair| pair.split_once('='));
            let found = pairs.find(|pair| name.strip_prefix("ETCDCTL_") == Some(pair.0));
            found.map(|pair| pair.1.into())
        };
        Variables(&lookup).client()
    }

    #[tokio::test]
    async fn reads_the_endpoints_and_both_forms_of_a_password() {
        for user in ["USER=ann:a:b", "USER=ann PASSWORD=a:b"] {
            let pairs = format!("ENDPOINTS=127.0.0.1:1,127.0.0.1:2 CACERT= {user}");
            let client = client(&pairs).unwrap();
            assert_eq!(client.preferred_endpoint(), "127.0.0.1:1");
            assert!(client.options().tls.is_none());
            let credentials = client.options().credentials.clone().unwrap();
            assert_eq!((&*credentials.user, &*credentials.password), ("ann", "a:b"));
        }
    }

    #[tokio::test]
    async fn an_error_names_what_to_correct() {
        for (pairs, start) in [
            ("ENDPOINTS=", "ETCDCTL_ENDPOINTS is not set"),
            ("ENDPOINTS=a", "invalid endpoint `a`"),
            ("ENDPOINTS=a:1 CERT=c", "ETCDCTL_KEY is not set"),
            ("ENDPOINTS=a:1 KEY=k", "ETCDCTL_CERT is not set"),
            ("ENDPOINTS=a:1 USER=ann", "ETCDCTL_PASSWORD is not set"),
            ("ENDPOINTS=a:1 CACERT=none.pem", "ETCDCTL_CACERT none.pem"),
        ] {
            let error = client(pairs).unwrap_err().to_string();
            assert!(error.starts_with(start), "{pairs}: {error}");
        }
    }
}
