//! A listener's requirements on clients, and whether connections accepted under earlier
//! requirements still meet them.
//!
//! Compares settings only; certificates are verified in `verify`.

use std::sync::Arc;

use rustls::RootCertStore;

use crate::version::Version;

/// What a listener requires of clients in the handshake, with the CAs as loaded.
#[derive(Debug)]
pub struct HandshakePolicy {
    pub(crate) require_sni_match: bool,
    pub(crate) min_version: Version,
    pub(crate) clients: Option<TrustedClients>,
}

/// The accepted client certificates.
#[derive(Debug)]
pub(crate) struct TrustedClients {
    pub(crate) roots: Arc<RootCertStore>,
    pub(crate) optional: bool,
    pub(crate) names: Vec<Box<str>>,
}

impl HandshakePolicy {
    /// Whether every client accepted under `before` also satisfies this policy. `None` stands for a
    /// plaintext connection, which may stay plaintext. A client that was never asked for a
    /// certificate does not satisfy a policy with client certificates, even optional ones.
    pub fn covers(&self, before: Option<&Self>) -> bool {
        let known = before.and_then(|before| before.clients.as_ref());
        let clients = match (&self.clients, known) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(now), Some(before)) => now.covers(before),
        };
        clients
            && before.is_none_or(|before| {
                (!self.require_sni_match || before.require_sni_match)
                    && self.min_version <= before.min_version
            })
    }
}

impl TrustedClients {
    fn covers(&self, before: &Self) -> bool {
        let trusts = |root| self.roots.roots.contains(root);
        let allows = |name| self.names.contains(name);
        // An empty list accepts any name.
        let any = self.names.is_empty();
        (self.optional || !before.optional)
            && (Arc::ptr_eq(&self.roots, &before.roots) || before.roots.roots.iter().all(trusts))
            && (any || !before.names.is_empty() && before.names.iter().all(allows))
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    #[test]
    fn a_looser_policy_covers_a_stricter_one() {
        let [item, two] = [(); 2].map(|()| {
            let key = KeyPair::generate().unwrap();
            let parameters = CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
            parameters.self_signed(&key).unwrap()
        });
        let clients = |cas: &[&rcgen::Certificate], optional: bool, names: &[&str]| {
            let mut roots = RootCertStore::empty();
            for ca in cas {
                roots.add(ca.der().clone()).unwrap();
            }
            HandshakePolicy {
                require_sni_match: false,
                min_version: Version::V12,
                clients: Some(TrustedClients {
                    roots: Arc::new(roots),
                    optional,
                    names: names.iter().map(|name| (*name).into()).collect(),
                }),
            }
        };
        let nothing = |names_only, minimum| HandshakePolicy {
            require_sni_match: names_only,
            min_version: minimum,
            clients: None,
        };
        let usual = || nothing(false, Version::V12);
        // The first policy of each pair covers the second, but not the reverse.
        for (less, more) in [
            (usual(), nothing(true, Version::V12)),
            (usual(), nothing(false, Version::V13)),
            (usual(), clients(&[&item], true, &[])),
            (clients(&[&item], true, &[]), clients(&[&item], false, &[])),
            (
                clients(&[&item, &two], false, &[]),
                clients(&[&two], false, &[]),
            ),
            (
                clients(&[&item], false, &[]),
                clients(&[&item], false, &["a"]),
            ),
            (
                clients(&[&item], false, &["a", "b"]),
                clients(&[&item], false, &["b"]),
            ),
        ] {
            assert!(
                less.covers(Some(&more)) && less.covers(Some(&less)),
                "{less:?} {more:?}"
            );
            assert!(
                !more.covers(Some(&less)) && more.covers(Some(&more)),
                "{less:?} {more:?}"
            );
        }
        assert!(usual().covers(None) && !clients(&[&item], true, &[]).covers(None));
        let (item, two) = (clients(&[&item], true, &[]), clients(&[&two], true, &[]));
        assert!(!item.covers(Some(&two)) && !two.covers(Some(&item)));
    }
}
