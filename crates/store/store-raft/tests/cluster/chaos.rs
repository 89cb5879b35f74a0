//! Kills and restarts nodes while clients write, and checks every reported outcome.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use store_mvcc::{Command, Proposal, PutOp};
use store_raft::{ProposeError, Store};
use tokio::sync::RwLock;
use tokio::task::JoinSet;

use crate::harness::{Mesh, Options};

const WRITERS: usize = 6;
const KILLS: usize = 8;

/// The outcomes that a client saw. It writes each key once.
#[derive(Default)]
struct Outcomes {
    written: Vec<String>,
    not_proposed: Vec<String>,
}

#[test]
fn acknowledged_writes_survive_and_rejected_writes_never_appear() {
    store_sim::test(async {
        let request = Some(Duration::from_millis(700));
        let mut mesh = Mesh::form(
            3,
            Options {
                request,
                ..Options::with_backend()
            },
        )
        .await;
        let stores: Arc<RwLock<Vec<Store>>> = Arc::default();
        let stop = Arc::new(AtomicBool::new(false));
        let mut writers = JoinSet::new();
        for writer in 0..WRITERS {
            writers.spawn(write(writer, stores.clone(), stop.clone()));
        }
        for kill in 0..KILLS {
            *stores.write().await = mesh.running().map(|node| node.store.clone()).collect();
            tokio::time::sleep(Duration::from_millis(400)).await;
            // Usually the leader, and sometimes two nodes at once.
            let mut victims = vec![if kill % 3 == 2 {
                kill % 3
            } else {
                mesh.leader().await
            }];
            if kill % 4 == 3 {
                victims.push((victims[0] + 1) % 3);
            }
            for victim in &victims {
                mesh.kill(*victim);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
            stores.write().await.clear();
            for victim in victims {
                mesh.restart(victim).await;
            }
        }
        stop.store(true, Ordering::Relaxed);
        let results = writers.join_all().await;
        mesh.put("the", "end").await;
        mesh.settle().await;
        let image = mesh.leader_node().await.store.image();
        for node in mesh.running() {
            assert!(
                node.store.image().key_values().eq(image.key_values()),
                "{} differs",
                node.addr
            );
        }
        let (mut written, mut not_proposed) = (0, 0);
        for outcomes in results {
            written += outcomes.written.len();
            not_proposed += outcomes.not_proposed.len();
            let lost = outcomes
                .written
                .iter()
                .find(|key| image.get(key.as_bytes()).is_none());
            assert_eq!(lost, None, "an acknowledged write was lost");
            let ghost = outcomes
                .not_proposed
                .iter()
                .find(|key| image.get(key.as_bytes()).is_some());
            assert_eq!(ghost, None, "a rejected write was applied");
        }
        println!(
            "{written} written, {not_proposed} not proposed, {} keys",
            image.len()
        );
        assert!(written > KILLS && not_proposed > 0);
    });
}

async fn write(writer: usize, stores: Arc<RwLock<Vec<Store>>>, stop: Arc<AtomicBool>) -> Outcomes {
    let mut outcomes = Outcomes::default();
    for n in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let store = {
            let stores = stores.read().await;
            if stores.is_empty() {
                None
            } else {
                Some(stores[n % stores.len()].clone())
            }
        };
        let Some(store) = store else {
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        let key = format!("{writer}-{n}");
        let put = Proposal::new(Command::Put(PutOp::new(key.clone(), "v")));
        match store.propose(&put).await {
            Ok(_) => outcomes.written.push(key),
            Err(ProposeError::OutcomeUnknown(_)) => {}
            Err(
                ProposeError::NotLeader { .. }
                | ProposeError::NoQuorum
                | ProposeError::NotProposed(_)
                | ProposeError::Invalid(_)
                | ProposeError::Overloaded
                | ProposeError::Stopped,
            ) => {
                outcomes.not_proposed.push(key);
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        }
    }
    outcomes
}
