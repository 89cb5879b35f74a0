//! Differential test: runs the same random operations on etcd and Skein and compares each response.
//!
//! Ids, terms, Raft indexes, remaining lease TTLs and the base revision are ignored.
//! `docs/store/etcd-compatibility.md` lists the intended differences.
//!
//! It runs 30 sequences, or `SKEIN_SEQUENCES`, and then half as many under a history policy.
//! A failing sequence is shrunk.

mod operations;
mod peer;

use std::cell::RefCell;

use proptest::prelude::*;
use proptest::test_runner::{Config, TestError, TestRunner};
use store_api::etcdserverpb::CompactionRequest;
use store_api::keyspb::keys_client::KeysClient;
use store_api::keyspb::{HistoryRequest, Selection};
use store_client::{Client, ClientOptions};
use tokio::runtime::Runtime;

use crate::harness::{Mesh, WAIT_TIMEOUT};
use operations::{Operation, operations};
use peer::{Etcd, Peer};

const SEQUENCES: u32 = 30;

#[test]
fn etcd_and_skein_return_the_same_responses() {
    if peer::is_missing() {
        return;
    }
    let requested = std::env::var("SKEIN_SEQUENCES").ok();
    let cases = requested.map_or(SEQUENCES, |requested| requested.parse().expect("a number"));
    let mesh = Mesh::start(1);
    let etcd = Etcd::start(&mesh.subnet, mesh.dir.path());
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let skein = mesh.nodes[0].client();
    let connect = |lowest_key: &'static str| {
        [&etcd.client, &skein].map(|it| runtime.block_on(Peer::connect(it, lowest_key)))
    };
    run_sequences(&runtime, connect("\0"), cases);
    mesh.apply("{ kind: KeyPolicy, name: all, prefix: '', history: { versions: 3 } }");
    // Ranges now start after `/skein/`, because only Skein has the policy's own key.
    run_sequences(&runtime, connect("0"), cases.div_ceil(2));
    runtime.block_on(assert_history_was_recorded(&skein));
}

async fn assert_history_was_recorded(address: &str) {
    let client = Client::new([address], ClientOptions::default())
        .unwrap()
        .with_deadline(WAIT_TIMEOUT);
    let revision = client.keys().put("compacted", "").await.unwrap();
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    client.compact(request).await.unwrap();
    let response = client.read(|channel| async move {
        let selection = Some(Selection {
            key: "a".into(),
            prefix: false,
        });
        let request = HistoryRequest {
            selection,
            ..Default::default()
        };
        KeysClient::new(channel).history(request).await
    });
    let history = response.await.unwrap().into_inner();
    let recorded = history.changes.iter().filter(|it| !it.author.is_empty());
    assert!(
        history.policy == "all" && recorded.count() >= 2,
        "{history:?}"
    );
}

fn run_sequences(runtime: &Runtime, peers: [Peer; 2], cases: u32) {
    let state = RefCell::new((peers, 0));
    let mut runner = TestRunner::new(Config {
        cases,
        failure_persistence: None,
        ..Config::default()
    });
    let outcome = runner.run(&operations(), |sequence| {
        let ([etcd, skein], number) = &mut *state.borrow_mut();
        *number += 1;
        let (etcd, skein) = runtime.block_on(async {
            let etcd = etcd.play(&sequence, *number);
            tokio::join!(etcd, skein.play(&sequence, *number))
        });
        compare(&sequence, &etcd, &skein)
    });
    match outcome {
        Ok(()) => {}
        Err(TestError::Fail(reason, sequence)) => panic!("{reason}\nin {sequence:#?}"),
        Err(error) => panic!("{error}"),
    }
}

fn compare(sequence: &[Operation], etcd: &[String], skein: &[String]) -> Result<(), TestCaseError> {
    prop_assert_eq!(etcd.len(), skein.len());
    for (index, (etcd, skein)) in etcd.iter().zip(skein).enumerate() {
        let label = sequence
            .get(index)
            .map(|operation| format!("{operation:?}"));
        let label = label.unwrap_or_else(|| format!("watch {}", index - sequence.len()));
        let alike = etcd == skein
            || matches!(sequence.get(index), Some(Operation::Txn(_)))
                && [etcd, skein]
                    .into_iter()
                    .all(|response| is_state_mismatch(response))
            || sequence.get(index).is_none() && was_compacted_away(etcd, skein);
        prop_assert!(alike, "\n{label}\netcd:  {etcd}\nSkein: {skein}");
    }
    Ok(())
}

/// Whether a transaction failed because an operation in the chosen branch is invalid for the
/// current state. If several are, etcd 3.4 reports puts before ranges; newer versions and Skein
/// report the first.
fn is_state_mismatch(response: &str) -> bool {
    let errors = [
        "NotFound: etcdserver: requested lease not found",
        "InvalidArgument: etcdserver: key not found",
        "OutOfRange: etcdserver: mvcc: required revision is a future revision",
        "OutOfRange: etcdserver: mvcc: required revision has been compacted",
    ];
    errors.contains(&response)
}

/// Whether etcd cancelled a historical watch because the history was compacted before its 100 ms
/// sync loop ran. Skein reads the history immediately. The events that etcd did send must match.
fn was_compacted_away(etcd: &str, skein: &str) -> bool {
    let Some((events, end)) = etcd.split_once(" and then ") else {
        return false;
    };
    let compacted = end.contains("canceled: true") && !end.contains("compact_revision: 0");
    compacted && skein.starts_with(events)
}
