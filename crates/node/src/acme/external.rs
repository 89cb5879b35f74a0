//! Obtains a certificate from an ACME CA, with the mesh's one account there.

use std::fs::File;
use std::io::{self, Read as _};

use proxy_acme::{Account, CertificateKey, Directory, Error, ErrorKind, ExternalAccount, Order};
use proxy_config::compiled::AcmeIssuer;
use tokio::sync::Mutex;

use crate::acme::attempt::{Attempt, Obtained, revision, store_error};
use crate::acme::plan::challenge_order;
use crate::acme::propagation::Propagation;
use crate::acme::record::{ACCOUNTS_PREFIX, AccountState, CHALLENGES, now};
use crate::base::blocking;
use crate::config::staging;
use crate::trust::records::{self, Change, Record, Records};
use crate::trust::secrets::data_keys::DataKeys;

/// What all ACME attempts of a server share.
pub(super) struct Acme {
    records: Records,
    keys: DataKeys,
    propagation: Propagation,
    /// Held while registering, so that concurrent attempts do not create an account each.
    registration: Mutex<()>,
}

impl Acme {
    pub(super) fn new(records: Records, keys: DataKeys, propagation: Propagation) -> Self {
        Self {
            records,
            keys,
            propagation,
            registration: Mutex::new(()),
        }
    }

    pub(super) async fn obtain(
        &self,
        attempt: &mut Attempt,
        issuer: &AcmeIssuer,
    ) -> Result<Obtained, Error> {
        let mut name = format!("{ACCOUNTS_PREFIX}{}", attempt.id.issuer);
        if let Some(external) = &issuer.external_account {
            name = format!("{name}/{}", external.key_id);
        }
        let stored = self.read(&name).await?;
        let result = async {
            let account = self.account(&name, stored.clone(), issuer).await?;
            let (order, key) = self.order(attempt, &account).await?;
            self.complete(attempt, issuer, order, key).await
        };
        let result = Box::pin(result).await;
        if let (Err(error), Some(stored)) = (&result, stored)
            && error.kind() == ErrorKind::UnknownAccount
        {
            // The next attempt registers again, unless a concurrent one already has.
            let change = Change::new().expect(&name, stored.revision).delete(&name);
            self.records.commit(change).await.map_err(store_error)?;
        }
        result
    }

    /// Resumes the order of an earlier attempt, or else creates one.
    async fn order(
        &self,
        attempt: &Attempt,
        account: &Account,
    ) -> Result<(Order, CertificateKey), Error> {
        let host = &attempt.id.host;
        if let Some((url, key)) = attempt.saved_order(&self.keys) {
            match account.resume_order(&url, host).await {
                Ok(order) => {
                    tracing::info!(%host, "resuming an ACME order");
                    return Ok((order, key));
                }
                // It has expired, or belongs to another account.
                Err(error) if error.kind() == ErrorKind::Rejected => {}
                Err(error) => return Err(error),
            }
        }
        let key = CertificateKey::generate()?;
        let order = account.new_order(host).await?;
        attempt.save_order(order.url(), &key).await?;
        Ok((order, key))
    }

    async fn complete(
        &self,
        attempt: &mut Attempt,
        issuer: &AcmeIssuer,
        mut order: Order,
        key: CertificateKey,
    ) -> Result<Obtained, Error> {
        let (succeeded, failed) = (attempt.previous_challenge(), attempt.state.failed_challenge);
        let types = challenge_order(&issuer.challenges, succeeded, failed);
        if let Some(challenge) = order.challenge(&types).await? {
            let image = attempt.publish(&challenge).await?;
            let stored = records::get(&image, &CHALLENGES.key(&attempt.id));
            let stored = stored.ok_or_else(|| Error::local("the challenge was deleted"))?;
            let config = staging::record::common_revision(&image);
            drop(image);
            match self.propagation.wait(stored.revision, config).await {
                Err(error) if attempt.state.failures == 0 => return Err(error),
                // One stuck node, which the CA may never connect to, must not let certificates
                // expire.
                Err(error) => tracing::warn!(fault = %error, "asking the CA to validate anyway"),
                Ok(()) => {}
            }
            order.validate(&challenge).await?;
        }
        Ok(Obtained {
            certificate: order.finish(&key, now()).await?,
            key,
            root: None,
        })
    }

    /// Opens the account in the record `name`, or registers one.
    async fn account(
        &self,
        name: &str,
        mut stored: Option<Record>,
        issuer: &AcmeIssuer,
    ) -> Result<Account, Error> {
        let (url, ca) = (issuer.directory.to_string(), issuer.trusted_ca.clone());
        let directory = blocking::run(move || Directory::new(&url, ca)).await?;
        let credentials = |record: &Option<Record>| record.as_ref()?.open(&self.keys, name).ok();
        if credentials(&stored).is_none() {
            let _registering = self.registration.lock().await;
            // A new leader has all data keys only once it can seal.
            self.records.seal(name, "").await.map_err(store_error)?;
            stored = self.read(name).await?;
            if credentials(&stored).is_none() {
                let replaced = revision(stored.as_ref());
                return self.register(name, replaced, &directory, issuer).await;
            }
        }
        let account = Account::open(&directory, &credentials(&stored).unwrap_or_default()).await?;
        let state = AccountState {
            email: issuer.email.clone(),
        };
        if let Some(stored) = stored.filter(|it| it.decode().as_ref() != Some(&state)) {
            if let Err(error) = account.set_email(state.email.as_deref()).await {
                if error.kind() == ErrorKind::UnknownAccount {
                    return Err(error);
                }
                // Orders do not depend on the address. The next attempt repeats the update.
                tracing::warn!(fault = %error, "failed to update the ACME contact address");
                return Ok(account);
            }
            let change = Change::new().expect(name, stored.revision);
            let change = change.put(name, &state, stored.secret);
            // After a conflict, the next attempt repeats the update.
            self.records.commit(change).await.map_err(store_error)?;
        }
        Ok(account)
    }

    async fn register(
        &self,
        name: &str,
        replaced_revision: i64,
        directory: &Directory,
        issuer: &AcmeIssuer,
    ) -> Result<Account, Error> {
        let (email, external) = (issuer.email.clone(), external_account(issuer).await?);
        let registered = Account::register(directory, email.as_deref(), external.as_ref());
        let (account, credentials) = registered.await?;
        let sealed = self.records.seal(name, &credentials).await;
        let change = Change::new().expect(name, replaced_revision);
        let change = change.put(
            name,
            &AccountState { email },
            Some(sealed.map_err(store_error)?),
        );
        if !self.records.commit(change).await.map_err(store_error)? {
            return Err(Error::local("another server has registered an account"));
        }
        tracing::info!(directory = %issuer.directory, "registered an ACME account");
        Ok(account)
    }

    async fn read(&self, name: &str) -> Result<Option<Record>, Error> {
        let image = self.records.image().await.map_err(store_error)?;
        Ok(records::get(&image, name))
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
