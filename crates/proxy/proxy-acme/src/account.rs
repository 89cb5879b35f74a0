//! An account at an ACME CA (RFC 8555, 7.3).

use std::sync::Arc;
use std::time::Duration;

use instant_acme::{AccountBuilder, Identifier, Key, NewOrder};
use model::CaSource;
use proxy_client::{Client, ClientOptions};

use crate::certificate::{Certificate, CertificateKey, identifier};
use crate::error::{Error, ErrorKind};
use crate::order::Order;
use crate::registration::{ExternalAccount, Registration};
use crate::retry::Retry;
use crate::transport::Transport;

/// The wait before a refused account is checked, in which the CA's replicas learn of a new one.
const STATUS_DELAY: Duration = Duration::from_secs(2);

/// An ACME CA, and the client that calls it.
pub struct Directory {
    pub(crate) url: String,
    pub(crate) transport: Transport,
}

/// A registered account.
pub struct Account {
    inner: instant_acme::Account,
    transport: Transport,
}

impl Directory {
    /// `ca` verifies the CA's server; `None` uses the system's CAs. May read a file.
    ///
    /// # Errors
    /// `ca` cannot be loaded.
    pub fn new(url: &str, ca: Option<CaSource>) -> Result<Self, Error> {
        let client = Client::new(ClientOptions { ca, http2: false }).map_err(Error::local)?;
        Ok(Self {
            url: url.to_owned(),
            transport: Transport::new(client, url),
        })
    }

    fn builder(&self) -> AccountBuilder {
        instant_acme::Account::builder_with_http(Box::new(self.transport.clone()))
    }
}

impl Account {
    /// Registers an account for `key`, which agrees to the CA's terms of service, or finds the one
    /// that the key already has. Returns its credentials, which are secret.
    ///
    /// # Errors
    /// The CA is unavailable or refuses.
    pub async fn register(
        directory: &Directory,
        key: &CertificateKey,
        email: Option<&str>,
        external: Option<ExternalAccount>,
    ) -> Result<String, Error> {
        let key = key.0.serialize_der();
        let library_key = || {
            let parsed = Key::from_pkcs8_der(key.as_slice().into()).map_err(Error::local)?;
            Ok::<_, Error>((parsed, key.clone().try_into().map_err(Error::local)?))
        };
        let (url, is_bound) = (&directory.url, external.is_some());
        let builder = instant_acme::Account::builder_with_http(Box::new(Registration {
            transport: directory.transport.clone(),
            key: key.clone(),
            contact: email.map(mailto),
            external: external.map(Arc::new),
        }));
        let created = builder.create_from_key(library_key()?, url.clone()).await;
        let (_, credentials) = match created.map_err(Error::from_account_request) {
            // An earlier attempt with this key may have used up the binding.
            Err(error) if is_bound && error.is_refusal() => {
                let found = directory.builder().from_key(library_key()?, url.clone());
                found.await.map_err(|_| error)?
            }
            result => result?,
        };
        serde_json::to_string(&credentials).map_err(Error::local)
    }

    /// Opens the account whose `credentials` were returned by [`Account::register`].
    ///
    /// # Errors
    /// The credentials are malformed, or the CA is unavailable.
    pub async fn open(directory: &Directory, credentials: &str) -> Result<Self, Error> {
        let credentials = serde_json::from_str(credentials)
            .map_err(|_| Error::local("the stored ACME account is malformed"))?;
        let account = directory.builder().from_credentials(credentials).await;
        Ok(Self {
            inner: account.map_err(Error::from_account_request)?,
            transport: directory.transport.clone(),
        })
    }

    /// The thumbprint of the account's public key.
    pub fn thumbprint(&self) -> &str {
        self.inner.key_thumbprint()
    }

    /// Whether the CA confirms that it has lost or deactivated the account (RFC 8555, 7.3.6).
    /// `email` is the current contact address, because the library reads the status only in an update.
    pub async fn is_gone(&self, email: Option<&str>) -> bool {
        tokio::time::sleep(STATUS_DELAY).await;
        let updated = self.set_email(email).await;
        let is_not_found = |error: &Error| error.is_refusal() && error.is_transient();
        updated.is_err_and(|error| error.kind() == ErrorKind::Unauthorized || is_not_found(&error))
    }

    /// Replaces the account's contact address.
    ///
    /// # Errors
    /// The CA is unavailable or refuses.
    pub async fn set_email(&self, email: Option<&str>) -> Result<(), Error> {
        let contact = email.map(mailto);
        let contact = contact.as_deref();
        let updated = self.inner.update_contacts(contact.as_slice()).await;
        updated.map_err(|error| match error {
            instant_acme::Error::Str(text) if text.contains("account status") => {
                Error::new(ErrorKind::Unauthorized, "the account is no longer valid")
            }
            error => Error::from_account_request(error),
        })
    }

    /// Orders a certificate for one DNS name or IP address, as the successor of `replaced`.
    ///
    /// # Errors
    /// The CA is unavailable or refuses, or does not offer `profile`.
    pub async fn new_order(
        &self,
        host: &str,
        profile: Option<&str>,
        replaced: Option<&Certificate>,
    ) -> Result<Order, Error> {
        // A CA without profiles would ignore the field.
        let mut offered: Vec<_> = self.inner.profiles().map(|it| it.name).collect();
        if let Some(profile) = profile.filter(|it| !offered.contains(it)) {
            offered.sort_unstable();
            let text = format!(
                "the CA does not offer the profile {profile} (it lists [{}]); change or remove \
                 `acme.profile`",
                offered.join(", ")
            );
            return Err(Error::new(ErrorKind::Rejected, text));
        }
        let identifiers = [match host.parse() {
            Ok(address) => Identifier::Ip(address),
            Err(_) => Identifier::Dns(host.to_owned()),
        }];
        let request = || match profile {
            Some(profile) => NewOrder::new(&identifiers).profile(profile),
            None => NewOrder::new(&identifiers),
        };
        if let Some(replaced) = replaced.and_then(|it| identifier(&it.chain)) {
            let order = self.inner.new_order(&request().replaces(replaced)).await;
            match order.map_err(Error::from_library) {
                Ok(order) => return Ok(Order::new(order, host, self.transport.clone())),
                Err(error) if error.limit_scope(host).is_some() => return Err(error),
                // The CA lacks RFC 9773, the account is new, or a lost order has claimed the
                // certificate. CAs report these differently, and none may prevent the renewal.
                Err(error) => tracing::debug!(host, %error, "ordering without `replaces`"),
            }
        }
        let order = self.inner.new_order(&request()).await;
        let order = order.map_err(Error::from_library)?;
        Ok(Order::new(order, host, self.transport.clone()))
    }

    /// Fetches an earlier order for `host`, at whatever stage it has reached.
    ///
    /// # Errors
    /// The CA is unavailable, or no longer has the order.
    pub async fn resume_order(&self, url: &str, host: &str) -> Result<Order, Error> {
        let mut retry = Retry::request();
        loop {
            match self.inner.order(url.to_owned()).await {
                Ok(order) => return Ok(Order::new(order, host, self.transport.clone())),
                Err(error) => retry.after(error).await?,
            }
        }
    }
}

fn mailto(email: &str) -> String {
    format!("mailto:{email}")
}
