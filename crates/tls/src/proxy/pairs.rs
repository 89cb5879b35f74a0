//! The certificates of a listener, each loaded on its own.
//!
//! An unusable certificate keeps its previous version, and does not affect the others.

use std::cell::LazyCell;
use std::collections::HashMap;
use std::sync::Arc;

use crate::clock::now;
use crate::error::advice::REISSUE;
use crate::load::material::CertificatePem;
use crate::proxy::sni::NamedCertificate;
use crate::source::{LoadError, PemSource, read_shared};

/// The sources of a certificate chain and of its private key.
pub(super) type Sources = (PemSource, PemSource);

/// The raw contents of a certificate chain and its key.
#[derive(Clone, PartialEq)]
pub(super) struct PairContents {
    chain: Arc<[u8]>,
    key: Arc<[u8]>,
}

/// The result of reading one pair of sources.
pub(super) type Read = Result<PairContents, LoadError>;

/// One entry in a listener's list of certificates.
pub(super) struct Pair {
    pub(super) sources: Sources,
    read: Read,
    /// The latest usable version.
    pub(super) active: Option<Arc<NamedCertificate>>,
    /// Why the latest version is unusable, if it is.
    pub(super) error: Option<LoadError>,
}

pub(super) fn read(sources: &Sources) -> Read {
    let (chain, key) = sources;
    Ok(PairContents {
        chain: read_shared(chain)?,
        key: read_shared(key)?,
    })
}

/// Loads each pair, except those that `before` has with the same contents.
pub(super) fn load(sources: &[Sources], reads: &[Read], before: &[Arc<Pair>]) -> Vec<Arc<Pair>> {
    // Most pairs keep their positions.
    let by_sources =
        LazyCell::new(|| HashMap::<_, _>::from_iter(before.iter().map(|it| (&it.sources, it))));
    let pairs = sources.iter().zip(reads).enumerate();
    let pairs = pairs.map(|(index, (sources, read))| {
        let earlier = before.get(index).filter(|it| it.sources == *sources);
        let earlier = earlier.or_else(|| by_sources.get(sources).copied());
        match earlier {
            Some(earlier) if earlier.read == *read => Arc::clone(earlier),
            _ => Arc::new(Pair::load(sources, read, earlier)),
        }
    });
    pairs.collect()
}

impl Pair {
    fn load(sources: &Sources, read: &Read, earlier: Option<&Arc<Self>>) -> Self {
        let (active, error) = match read.clone().and_then(|pem| certificate(sources, &pem)) {
            Ok(certificate) => (Some(Arc::new(certificate)), None),
            Err(error) => (earlier.and_then(|it| it.active.clone()), Some(error)),
        };
        Self {
            sources: sources.clone(),
            read: read.clone(),
            active,
            error,
        }
    }
}

fn certificate(sources: &Sources, pem: &PairContents) -> Result<NamedCertificate, LoadError> {
    let (chain_source, key_source) = sources;
    let pem = CertificatePem {
        chain_source,
        key_source,
        chain: &pem.chain,
        key: &pem.key,
    };
    let certificate = NamedCertificate::load(pem, now())?;
    if !certificate.has_alt_names() {
        tracing::warn!(file = %chain_source, remedy = REISSUE, "a certificate has no subject alternative names, so no server name selects it and most clients refuse it");
    }
    Ok(certificate)
}
