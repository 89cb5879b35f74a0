//! Issues the certificates of `tls: internal`, and keeps their root in the store.

use node_trust::records::{self, Change, Record, Records};
use node_trust::secrets::data_keys::DataKeys;
use proxy_acme::{CertificateKey, Error, InternalRoot};

use crate::acme::attempt::{CONFLICTS_MAX, Obtained, revision, store_error};
use crate::acme::record::{INTERNAL_ROOT, now};

/// Issues a certificate. Creates the root if there is none, or if it is about to expire.
pub(super) async fn obtain(
    records: &Records,
    keys: &DataKeys,
    host: &str,
) -> Result<Obtained, Error> {
    for _ in 0..CONFLICTS_MAX {
        let image = records.image().await.map_err(store_error)?;
        let record = records::get(&image, INTERNAL_ROOT);
        let root = record.as_ref().and_then(Record::decode::<InternalRoot>);
        let (Some(record), Some(root)) = (&record, root.filter(|it| !it.is_expiring(now()))) else {
            replace_root(records, revision(record.as_ref())).await?;
            continue;
        };
        // This server's clock may be the wrong one, so the operator decides.
        if root.not_before() > now() {
            return Err(Error::local(format!(
                "the internal root is not valid before {}; correct the leader's clock, or run \
                 `skein cert rotate-root` if the root was created with a wrong one",
                tls::date(root.not_before())
            )));
        }
        // Clients trust this root, so a lost key is no reason to replace it unasked.
        let root_key = keys.open_record(record, INTERNAL_ROOT).map_err(|_| {
            Error::local(
                "the data key that seals the internal root is missing; restore `data-keys`, or \
                 run `skein cert rotate-root`",
            )
        })?;
        let (root_key, key) = (
            CertificateKey::from_pem(&root_key)?,
            CertificateKey::generate()?,
        );
        return Ok(Obtained {
            certificate: root.issue(&root_key, host, &key, now())?,
            key,
            root: Some(root.name),
        });
    }
    Err(Error::local(
        "the internal root is being changed concurrently",
    ))
}

/// Stores a new root, unless the current one's revision is no longer `replaced_revision`.
pub(super) async fn replace_root(
    records: &Records,
    replaced_revision: i64,
) -> Result<Option<InternalRoot>, Error> {
    let key = CertificateKey::generate()?;
    let root = InternalRoot::generate(&key, now())?;
    let sealed = records.seal(INTERNAL_ROOT, &key.to_pem()).await;
    let change = Change::new().expect(INTERNAL_ROOT, replaced_revision).put(
        INTERNAL_ROOT,
        &root,
        Some(sealed.map_err(store_error)?),
    );
    if !records.commit(change).await.map_err(store_error)? {
        return Ok(None);
    }
    tracing::info!(name = root.name, "created the root of `tls: internal`");
    Ok(Some(root))
}
