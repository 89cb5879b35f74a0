//! An account at an ACME CA (RFC 8555, 7.3).

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use instant_acme::{AccountBuilder, ExternalAccountKey, Identifier, NewAccount, NewOrder};
use model::CaSource;
use proxy_client::{Client, ClientOptions};

use crate::error::Error;
use crate::order::Order;
use crate::transport::Transport;

/// An ACME CA, and the client that calls it.
pub struct Directory {
    url: String,
    transport: Transport,
}

/// The credentials that bind a new account to a customer of the CA (RFC 8555, 7.3.4).
pub struct ExternalAccount(ExternalAccountKey);

/// A registered account.
pub struct Account(instant_acme::Account);

impl Directory {
    /// `ca` verifies the CA's server; `None` uses the system's CAs. May read a file.
    ///
    /// # Errors
    /// `ca` cannot be loaded.
    pub fn new(url: &str, ca: Option<CaSource>) -> Result<Self, Error> {
        let client = Client::new(ClientOptions { ca, http2: false }).map_err(Error::local)?;
        let requires_https = !url.starts_with("http://");
        Ok(Self {
            url: url.to_owned(),
            transport: Transport {
                client,
                requires_https,
            },
        })
    }

    fn builder(&self) -> AccountBuilder {
        instant_acme::Account::builder_with_http(Box::new(self.transport.clone()))
    }
}

impl ExternalAccount {
    /// `hmac_key` is in base64, with either alphabet.
    ///
    /// # Errors
    /// The key is malformed. The error does not quote it.
    pub fn new(key_id: &str, hmac_key: &str) -> Result<Self, Error> {
        let text = hmac_key.trim().trim_end_matches('=');
        let text = text.replace('+', "-").replace('/', "_");
        let key = BASE64_URL_SAFE_NO_PAD.decode(text).map_err(|_| {
            Error::local("the external account's key is not base64; copy it from the CA again")
        })?;
        Ok(Self(ExternalAccountKey::new(key_id.to_owned(), &key)))
    }
}

impl Account {
    /// Registers an account, which agrees to the CA's terms of service. Also returns its
    /// credentials, which are secret.
    ///
    /// # Errors
    /// The CA is unavailable or refuses.
    pub async fn register(
        directory: &Directory,
        email: Option<&str>,
        external: Option<&ExternalAccount>,
    ) -> Result<(Self, String), Error> {
        let contact = email.map(mailto);
        let contact = contact.as_deref();
        let request = NewAccount {
            contact: contact.as_slice(),
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let (url, external) = (directory.url.clone(), external.map(|it| &it.0));
        let created = directory.builder().create(&request, url, external).await;
        let (account, credentials) = created.map_err(Error::from_library)?;
        let credentials = serde_json::to_string(&credentials).map_err(Error::local)?;
        Ok((Self(account), credentials))
    }

    /// Opens the account whose `credentials` were returned by [`Account::register`].
    ///
    /// # Errors
    /// The credentials are malformed, or the CA is unavailable.
    pub async fn open(directory: &Directory, credentials: &str) -> Result<Self, Error> {
        let credentials = serde_json::from_str(credentials)
            .map_err(|_| Error::local("the stored ACME account is malformed"))?;
        let account = directory.builder().from_credentials(credentials).await;
        account.map(Self).map_err(Error::from_library)
    }

    /// Replaces the account's contact address.
    ///
    /// # Errors
    /// The CA is unavailable or refuses.
    pub async fn set_email(&self, email: Option<&str>) -> Result<(), Error> {
        let contact = email.map(mailto);
        let contact = contact.as_deref();
        let updated = self.0.update_contacts(contact.as_slice()).await;
        updated.map_err(Error::from_account_request)
    }

    /// Orders a certificate for one DNS name or IP address.
    ///
    /// # Errors
    /// The CA is unavailable or refuses.
    pub async fn new_order(&self, host: &str) -> Result<Order, Error> {
        let identifiers = [match host.parse() {
            Ok(address) => Identifier::Ip(address),
            Err(_) => Identifier::Dns(host.to_owned()),
        }];
        let order = self.0.new_order(&NewOrder::new(&identifiers)).await;
        Ok(Order::new(
            order.map_err(Error::from_account_request)?,
            host,
        ))
    }

    /// Fetches an earlier order for `host`, at whatever stage it has reached.
    ///
    /// # Errors
    /// The CA is unavailable, or no longer has the order.
    pub async fn resume_order(&self, url: &str, host: &str) -> Result<Order, Error> {
        let order = self.0.order(url.to_owned()).await;
        Ok(Order::new(order.map_err(Error::from_library)?, host))
    }
}

fn mailto(email: &str) -> String {
    format!("mailto:{email}")
}
