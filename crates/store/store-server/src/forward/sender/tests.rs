//! What the sender reports when the caller, the connection or the leader is lost.

use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use super::*;
use crate::fixture::leading_status;
use crate::forward::client::connect;

/// A value that the test can find in the received bytes.
const MARK: &[u8] = b"a value that can be found again";

fn proposal() -> pb::Proposal {
    let put = store_mvcc::PutOp::new("k", MARK);
    let command = store_mvcc::Command::Put(put);
    store_raft::convert::proposal_to_pb(&store_mvcc::Proposal::new(command))
}

fn status_with_leader(peer_addr: &str) -> watch::Sender<RaftStatus> {
    let mut status = leading_status();
    status.leader.as_mut().unwrap().peer_addr = peer_addr.to_owned();
    watch::Sender::new(status)
}

fn open_sender(peer_addr: &str, status: &watch::Sender<RaftStatus>) -> ProposalSender {
    ProposalSender::open(
        peer_addr.to_owned(),
        connect(peer_addr, None).unwrap(),
        status.subscribe(),
        Request::new(()),
    )
}

fn far_deadline() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

#[tokio::test]
async fn a_refused_connection_means_not_sent() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer_addr = listener.local_addr().unwrap().to_string();
    drop(listener);
    let status = status_with_leader(&peer_addr);
    let sender = open_sender(&peer_addr, &status);
    let error = sender
        .propose(proposal(), far_deadline())
        .await
        .unwrap_err();
    assert!(matches!(error, SendError::NotSent), "{error:?}");
    sender.queue.closed().await;
    assert!(sender.has_ended());
}

#[tokio::test]
async fn a_connection_lost_after_sending_means_unknown() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer_addr = listener.local_addr().unwrap().to_string();
    let status = status_with_leader(&peer_addr);
    let sender = open_sender(&peer_addr, &status);
    let reads_and_breaks = async {
        let (mut socket, _) = listener.accept().await.unwrap();
        let mut read = Vec::new();
        while !read.windows(MARK.len()).any(|part| part == MARK) {
            assert_ne!(socket.read_buf(&mut read).await.unwrap(), 0);
        }
    };
    let (reply, ()) = tokio::join!(sender.propose(proposal(), far_deadline()), reads_and_breaks);
    let error = reply.unwrap_err();
    assert!(matches!(error, SendError::Lost), "{error:?}");
}

#[tokio::test]
async fn sends_nothing_to_a_former_leader() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer_addr = listener.local_addr().unwrap().to_string();
    let status = status_with_leader(&peer_addr);
    let sender = open_sender(&peer_addr, &status);
    let (_socket, _) = listener.accept().await.unwrap();
    status.send_modify(|status| status.leader = None);
    sender.queue.closed().await;
    let error = sender
        .propose(proposal(), far_deadline())
        .await
        .unwrap_err();
    assert!(matches!(error, SendError::NotSent), "{error:?}");
}

#[tokio::test]
async fn a_caller_that_times_out_withdraws_its_proposal() {
    let (queue, mut waiting) = mpsc::channel(1);
    let sender = ProposalSender { queue };
    let long_ago = Instant::now();
    let error = sender.propose(proposal(), long_ago).await.unwrap_err();
    assert!(matches!(error, SendError::NotSent), "{error:?}");
    let error = sender.propose(proposal(), long_ago).await.unwrap_err();
    assert!(matches!(error, SendError::Full), "{error:?}");
    let mut outgoing = Outgoing {
        peer_addr: String::new(),
        status: watch::Sender::new(leading_status()).subscribe(),
        in_flight: InFlight::default(),
        last_number: 0,
        queued: mpsc::channel(1).1,
    };
    let withdrawn = waiting.recv().await.unwrap();
    assert_eq!(outgoing.batch(withdrawn).proposals, []);
    assert!(lock(&outgoing.in_flight).is_empty());
}
