//! The mesh's account at an ACME CA.
//!
//! Its key is stored before it is registered, and it is only ever replaced by a registered one.

use std::fs::File;
use std::io::{self, Read as _};
use std::sync::Arc;

use node_base::blocking;
use node_trust::records::{self, Change, Record, Records};
use node_trust::secrets::data_keys::DataKeys;
use proxy_acme::{Account, CertificateKey, Directory, Error, ExternalAccount};
use proxy_config::compiled::AcmeIssuer;

use crate::acme::attempt::{self, CONFLICTS_MAX, revision, store_error};
use crate::acme::record::{ACCOUNTS_PREFIX, AccountState, REGISTRATIONS_PREFIX};

/// The records of the account that an issuer's settings select.
pub(super) struct StoredAccount<'a> {
    records: &'a Records,
    keys: &'a DataKeys,
    issuer: &'a AcmeIssuer,
    directory: Directory,
    name: String,
    registration: String,
}

impl<'a> StoredAccount<'a> {
    pub(super) async fn new(
        records: &'a Records,
        keys: &'a DataKeys,
        issuer_id: &str,
        issuer: &'a AcmeIssuer,
    ) -> Result<Self, Error> {
        let (url, ca) = (issuer.directory.to_string(), issuer.trusted_ca.clone());
        let suffix = match &issuer.external_account {
            Some(external) => format!("{issuer_id}/{}", external.key_id),
            None => issuer_id.to_owned(),
        };
        Ok(Self {
            records,
            keys,
            issuer,
            directory: blocking::run(move || Directory::new(&url, ca)).await?,
            name: format!("{ACCOUNTS_PREFIX}{suffix}"),
            registration: format!("{REGISTRATIONS_PREFIX}{suffix}"),
        })
    }

    /// `None` if an account has yet to be registered.
    pub(super) async fn credentials(&self) -> Result<Option<Arc<str>>, Error> {
        Ok(self.read(&self.name).await?.1)
    }

    /// Opens the account, and updates its contact address.
    pub(super) async fn open(&self, credentials: &str) -> Result<Account, Error> {
        let account = Account::open(&self.directory, credentials).await?;
        let (state, (stored, _)) = (self.configured(), self.read(&self.name).await?);
        if let Some(stored) = stored.filter(|it| it.decode().as_ref() != Some(&state)) {
            // Orders do not depend on the address. After an error or a conflict, the next attempt
            // repeats the update.
            if let Err(error) = account.set_email(state.email.as_deref()).await {
                tracing::warn!(%error, "failed to update the ACME contact address");
                return Ok(account);
            }
            let change = Change::new().expect(&self.name, stored.revision);
            self.commit(change.put(&self.name, &state, stored.secret))
                .await?;
        }
        Ok(account)
    }

    /// Whether the CA confirms that `account` no longer works.
    pub(super) async fn is_gone(&self, account: &Account) -> bool {
        let stored = records::get(&self.records.local_image(), &self.name);
        let email = stored.and_then(|it| it.decode::<AccountState>()?.email);
        account.is_gone(email.as_deref()).await
    }

    /// Registers an account in place of the one with the credentials `replaced`, unless another
    /// attempt already has. Returns the new credentials.
    pub(super) async fn register(&self, replaced: Option<&str>) -> Result<Arc<str>, Error> {
        let (name, registration, state) = (&self.name, &self.registration, self.configured());
        for _ in 0..CONFLICTS_MAX {
            let (stored, credentials) = self.read(name).await?;
            if let Some(credentials) = credentials.filter(|it| Some(&**it) != replaced) {
                return Ok(credentials);
            }
            let change = Change::new().expect(name, revision(stored.as_ref()));
            let (pending, key) = self.read(registration).await?;
            let Some(key) = key else {
                let key = CertificateKey::generate()?.to_pem();
                let sealed = self
                    .records
                    .seal(registration, &key)
                    .await
                    .map_err(store_error)?;
                let change = change.expect(registration, revision(pending.as_ref()));
                self.commit(change.put(registration, &state, Some(sealed)))
                    .await?;
                continue;
            };
            let (key, email) = (CertificateKey::from_pem(&key)?, state.email.as_deref());
            let external = external_account(self.issuer).await?;
            let credentials = Account::register(&self.directory, &key, email, external).await?;
            let sealed = self
                .records
                .seal(name, &credentials)
                .await
                .map_err(store_error)?;
            if self
                .commit(change.put(name, &state, Some(sealed)).delete(registration))
                .await?
            {
                tracing::info!(directory = %self.issuer.directory, "registered an ACME account");
                return Ok(credentials.into());
            }
        }
        Err(Error::local("the account is being changed concurrently"))
    }

    fn configured(&self) -> AccountState {
        AccountState {
            email: self.issuer.email.clone(),
        }
    }

    /// A record and its secret.
    async fn read(&self, name: &str) -> Result<(Option<Record>, Option<Arc<str>>), Error> {
        let record = records::get(&self.records.image().await.map_err(store_error)?, name);
        let secret = attempt::open(self.records, self.keys, name, record.as_ref()).await?;
        Ok((record, secret))
    }

    async fn commit(&self, change: Change) -> Result<bool, Error> {
        self.records.commit(change).await.map_err(store_error)
    }
}

async fn external_account(issuer: &AcmeIssuer) -> Result<Option<ExternalAccount>, Error> {
    /// An HMAC key has under 100 characters. The limit is for a path that names a device.
    const FILE_BYTES_MAX: u64 = 4096;
    let Some(external) = &issuer.external_account else {
        return Ok(None);
    };
    let path = external.key_file.to_string();
    let read = move || io::read_to_string(File::open(path)?.take(FILE_BYTES_MAX));
    let key = blocking::run(read).await.map_err(|error| {
        Error::local(format!(
            "failed to read {}: {error}; put the external account's key there on every server",
            external.key_file
        ))
    })?;
    ExternalAccount::new(&external.key_id, &key).map(Some)
}
