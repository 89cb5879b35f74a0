//! A running server repairs its identity record. No client can write one, so this runs in process.

use std::pin::pin;
use std::time::Duration;

use mesh_identity::CERTIFICATE_TTL_DEFAULT;
use node_base::audit::AuditLog;
use node_trust::identity::founding::{FoundingOptions, found_standalone_mesh};
use node_trust::identity::{own_record, stored};
use store_mvcc::{Caller, Proposal};

use super::options;
use crate::node::Node;
use crate::{control_plane, control_runtime};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Overwrites the hosts as a copy of the server would, and waits for each repair.
async fn overwrite_hosts_twice(node: &Node) {
    let store = node.store_handle().opened().await;
    let id = node.identity.as_ref().unwrap().local.profile().id;
    let hosts = own_record::hosts(&node.info.options);
    let correct_after = async |revision: i64| loop {
        let record = stored::identity(&store.image(), id);
        if let Some(record) = record.filter(|it| it.revision > revision && it.value.hosts == hosts)
        {
            break record;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    let mut record = correct_after(0).await;
    // A check at startup alone could account for the first repair.
    for _ in 0..2 {
        record.value.hosts = vec!["copy.test".to_owned()];
        let mut proposal = Proposal::new(record.update().into_command());
        proposal.caller = Caller::Internal;
        store.propose(&proposal).await.unwrap();
        record = correct_after(record.revision).await;
    }
}

#[test]
fn a_server_repairs_its_record_whenever_it_differs() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(dir.path());
    options.wal_segment_bytes = Some(4 << 20);
    let mesh = FoundingOptions {
        trust_domain: None,
        certificate_ttl: CERTIFICATE_TTL_DEFAULT,
    };
    found_standalone_mesh(&options, &mesh).unwrap();
    let runtime = control_runtime(1).unwrap();
    let (node, startup) = runtime
        .block_on(Node::assemble(options, None, &AuditLog::default()))
        .unwrap();
    runtime.block_on(async {
        let signal = pin!(std::future::pending::<&'static str>());
        let mut running = Box::pin(control_plane::run(&node, startup, signal));
        let repairs = tokio::time::timeout(TIMEOUT, overwrite_hosts_twice(&node));
        tokio::select! {
            exit = &mut running => panic!("the node stopped: {:?}", exit.err()),
            result = repairs => result.expect("the record is repaired"),
        }
        node.tasks.stop();
        node.store().unwrap().shutdown().await;
    });
    runtime.shutdown_background();
}
