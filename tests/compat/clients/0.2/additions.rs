//! The handwritten API that release 0.2 added.

use std::fmt::Debug;
use std::sync::Arc;

use control_api::{failure_tolerance, v1};
use store_api::etcdserverpb as pb;
use store_client::{Client, ClientError, Failover, Tried};
use tls::{
    Anchor, Credentials, Dialer, KeyHash, LoadError, MeshCredentials, MeshMaterial,
    PeerCertificate, ServerCheck, ServerRejection, TlsFiles,
};

implements!(Failover, Anchor, PeerCertificate, ServerRejection: Clone + Debug + Eq + Send + Sync);

async fn members(client: &Client) -> Result<pb::MemberUpdateResponse, ClientError> {
    let _: pb::MemberAddResponse = client.member_add(pb::MemberAddRequest::default()).await?;
    client
        .member_update(pb::MemberUpdateRequest::default())
        .await
}

async fn failover(client: &Client) -> Option<(String, Vec<Tried>)> {
    let _: usize = client.select_endpoint().await?;
    let _: &str = client.preferred_endpoint();
    let failover: Failover = client.last_failover()?;
    Some((failover.endpoint, failover.skipped))
}

fn tolerance(status: &v1::StatusResponse, voters: &[u64]) -> Option<usize> {
    failure_tolerance(status, voters)
}

fn verifies_clients(files: TlsFiles, host: &str) -> Result<bool, LoadError> {
    Ok(Credentials::load_for_peers(files, host)?.verifies_clients())
}

fn mesh_dialer(pem: [&str; 4], root: Option<KeyHash>) -> Result<Dialer, LoadError> {
    let [certificate, key, roots, history] = pem;
    let material = MeshMaterial {
        certificate,
        key,
        roots,
        history,
    };
    let credentials = MeshCredentials::new(material)?;
    credentials.replace(material)?;
    let _: u64 = credentials.expires();
    let check: ServerCheck = Arc::new(reject_server);
    let anchor = root.map_or_else(|| Anchor::Roots(roots.to_owned()), Anchor::Fingerprint);
    let fallback = Dialer::enrollment(anchor, check.clone())?;
    let dialer = Dialer::mesh(credentials, check).logging_failures();
    Ok(dialer.with_fallback(fallback, || false))
}

fn reject_server(server: &PeerCertificate) -> Result<(), String> {
    let PeerCertificate {
        uri,
        key_hash,
        root_hash,
        not_before,
        not_after,
    } = server.clone();
    let _: ([u8; 32], KeyHash, u64, u64) = (key_hash, root_hash, not_before, not_after);
    Err(uri)
}

fn rejected_date(error: &std::io::Error) -> Option<u64> {
    match ServerRejection::find(error)? {
        ServerRejection::Expired { not_after } => Some(*not_after),
        ServerRejection::NotYetValid { not_before } => Some(*not_before),
        ServerRejection::Untrusted | ServerRejection::Check(_) => None,
    }
}
