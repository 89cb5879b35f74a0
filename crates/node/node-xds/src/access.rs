//! Who may use the xDS port: its TLS settings, authentication and revocation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_identity::{Credentials, Role, unix_now};
use mesh_report::view::XdsAuthentication;
use node_trust::identity::local::LocalIdentity;
use node_trust::identity::verifier::{Verdict, Verifier};
use rpc::{Answering, Call, CommonName, Handler, Revoked, Services};
use tls::{Acceptor, ClientIdentity, LoadError, MeshCredentials, MeshMaterial};
use tonic::Status;
use tonic::codegen::http::Extensions;

/// How the port authenticates its clients.
#[derive(Clone)]
pub enum Authentication {
    /// Plaintext, on loopback or with `--insecure`.
    None,
    /// The handshake has required a certificate from `--xds-trusted-ca-file`.
    Files,
    BuiltInCa(Verifier),
}

/// What a client's certificate proves.
pub(crate) struct Proof {
    /// The client in reports.
    pub(crate) identity: String,
    pub(crate) name: String,
    pub(crate) labels: BTreeMap<String, String>,
    /// When a certificate from the built-in CA expires, in Unix seconds.
    pub(crate) expires: Option<u64>,
}

/// Closes the connections of clients whose identity is revoked or whose certificate expires.
pub struct XdsGuard {
    pub authentication: Authentication,
    pub services: Services,
}

impl Authentication {
    pub(crate) fn kind(&self) -> XdsAuthentication {
        match self {
            Self::None => XdsAuthentication::None,
            Self::Files => XdsAuthentication::CertificateFiles,
            Self::BuiltInCa(_) => XdsAuthentication::BuiltInCa,
        }
    }

    /// Returns `None` on a port that authenticates no client.
    pub(crate) async fn authenticate(&self, call: &Extensions) -> Result<Option<Proof>, Status> {
        match self {
            Self::None => Ok(None),
            Self::Files => {
                let name = call.get::<CommonName>().map(|name| name.0.to_string());
                Ok(Some(Proof {
                    identity: name.clone().unwrap_or_else(|| "no Common Name".to_owned()),
                    name: name.unwrap_or_default(),
                    labels: BTreeMap::new(),
                    expires: None,
                }))
            }
            Self::BuiltInCa(verifier) => xds_identity(verifier, call).await.map(Some),
        }
    }
}

async fn xds_identity(verifier: &Verifier, call: &Extensions) -> Result<Proof, Status> {
    let denied = || {
        Status::permission_denied(
            "skein: this certificate is not that of an xDS identity, or was revoked; run `skein xds \
             bootstrap` for a new one",
        )
    };
    let peer = rpc::peer(call).ok_or_else(denied)?;
    let caller = match verifier.verify(peer) {
        Verdict::Registered(caller) => Some(caller),
        Verdict::Unknown(id) if id.role == Role::Xds => verifier.look_up(&id, peer).await?,
        Verdict::Unknown(_) | Verdict::ListedServer | Verdict::Rejected => None,
    };
    let caller = caller.filter(|it| it.role() == Role::Xds);
    let record = caller.ok_or_else(denied)?.record;
    Ok(Proof {
        identity: format!("{} ({})", record.name, record.id),
        name: record.name.to_string(),
        labels: record.labels.clone(),
        expires: Some(peer.not_after),
    })
}

impl Handler for XdsGuard {
    fn handle(&self, call: Call) -> Answering {
        self.services.handle(call)
    }

    fn revoked(&self, client: &ClientIdentity) -> Option<Revoked> {
        let Authentication::BuiltInCa(verifier) = &self.authentication else {
            return None;
        };
        let peer = client.certificate()?.clone();
        let lifetime = Duration::from_secs(peer.not_after.saturating_sub(unix_now()));
        let rejected = verifier.clone().rejected(peer);
        Some(Box::pin(async move {
            // Either outcome ends the connection.
            let _ = tokio::time::timeout(lifetime, rejected).await;
        }))
    }
}

/// The TLS settings for the built-in CA, and the task that follows this node's renewals.
///
/// Clients cannot renew, so the port also trusts the retired roots. That helps no holder of a
/// retired key, because a certificate counts only with its identity's pinned key.
pub fn mesh_acceptor(
    identity: &LocalIdentity,
) -> Result<(Acceptor, impl Future<Output = ()> + use<>), LoadError> {
    let mut updates = identity.watch_credentials();
    let tls = with_all_roots(&updates.borrow_and_update(), MeshCredentials::with_anchor)?;
    let acceptor = Acceptor::for_peers(Arc::clone(&tls), None);
    let follow = async move {
        while updates.changed().await.is_ok() {
            let credentials = updates.borrow_and_update().clone();
            if let Err(error) = with_all_roots(&credentials, |material, anchor| {
                tls.replace_with_anchor(material, anchor)
            }) {
                tracing::error!(%error, "failed to load the xDS port's new credentials");
            }
        }
        std::future::pending().await
    };
    Ok((acceptor, follow))
}

fn with_all_roots<T>(
    credentials: &Credentials,
    load: impl FnOnce(MeshMaterial<'_>, &str) -> T,
) -> T {
    let history = credentials.trust.history_pem();
    load(
        MeshMaterial {
            certificate: credentials.certificate.pem(),
            key: &credentials.key.to_pem(),
            roots: &(credentials.trust.roots_pem() + &history),
            history: &history,
        },
        &credentials.trust.anchor_chain_pem(),
    )
}
