//! Tests of the halves of a connection, with and without batches.

use std::future::poll_fn;

use futures_util::future::{join, poll_immediate};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, LocalOptions};
use tokio::task::{spawn_local, yield_now};

use super::*;

fn with_batches(test: impl Future<Output = ()> + 'static) {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())
        .unwrap();
    runtime.spawn_local(run_batches(drop));
    runtime.block_on(runtime.spawn_local(test)).unwrap();
}

async fn connection() -> (TcpStream, Reader, Writer) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let connect = TcpStream::connect(listener.local_addr().unwrap());
    let (peer, (own, _)) = tokio::try_join!(connect, listener.accept()).unwrap();
    own.writable().await.unwrap();
    let (reader, writer) = Stream::from(own).split();
    (peer, reader, writer)
}

/// Returns in a turn that has read two sockets, and therefore collects writes.
async fn busy_turn() {
    let ((mut a, mut first, writer), (mut b, mut second, _writer)) =
        (connection().await, connection().await);
    while !writer.socket.schedule_write() {
        a.write_all(b"a").await.unwrap();
        b.write_all(b"b").await.unwrap();
        let _ = join(first.fill(ReadSize::Small), second.fill(ReadSize::Small)).await;
    }
}

#[test]
fn a_message_is_written_whole_at_the_end_of_its_turn() {
    // The larger one exceeds the socket's buffers, so its task must continue the write.
    for size in [10, 16 << 20] {
        with_batches(async move {
            let (mut peer, _reader, mut writer) = connection().await;
            let message = b"0123456789abc".repeat(size / 10);
            let receiving = spawn_local(async move {
                let mut received = Vec::new();
                peer.read_to_end(&mut received).await.map(|_| received)
            });
            busy_turn().await;
            writer.pending.clone_from(&message);
            poll_fn(|cx| writer.poll_hand_over(cx)).await.unwrap();
            assert_eq!(writer.written(), 0);
            writer.settle().await.unwrap();
            assert_eq!(writer.written(), message.len() as u64);
            drop(writer);
            assert!(receiving.await.unwrap().unwrap() == message);
        });
    }
}

#[test]
fn a_failed_write_wakes_its_task_and_counts_as_unsent() {
    with_batches(async {
        let (_peer, _reader, mut writer) = connection().await;
        writer.shutdown().await.unwrap();
        busy_turn().await;
        writer.send(b"request").await.unwrap();
        poll_fn(|cx| writer.poll_hand_over(cx)).await.unwrap();
        assert!(poll_fn(|cx| writer.poll_settled(cx)).await.is_err());
        assert_eq!(writer.written(), 0);
    });
}

#[test]
fn a_request_that_is_abandoned_as_unsent_is_never_sent() {
    with_batches(async {
        let (mut peer, _reader, mut writer) = connection().await;
        busy_turn().await;
        writer.send(b"request").await.unwrap();
        poll_fn(|cx| writer.poll_hand_over(cx)).await.unwrap();

        assert_eq!(writer.written(), 0);
        drop(writer);
        assert_eq!(peer.read(&mut [0; 8]).await.unwrap(), 0);
    });
}

#[test]
fn input_for_an_abandoned_read_is_kept() {
    with_batches(async {
        let (mut peer, mut reader, writer) = connection().await;
        assert!(poll_immediate(reader.fill(ReadSize::Small)).await.is_none());
        peer.write_all(b"late").await.unwrap();
        while reader.socket.inbox.borrow().is_none() {
            yield_now().await;
        }
        assert!(!reader.is_quiet());
        let stream = reunite(reader, writer);
        poll_fn(|cx| stream.poll_readable(cx)).await;
        assert_eq!(stream.read_ahead, "late");
    });
}

#[tokio::test]
async fn an_idle_stream_holds_no_buffers() {
    let (mut peer, mut reader, mut writer) = connection().await;
    peer.write_all(&[1; 12_000]).await.unwrap();
    while reader.buffer.len() < 12_000 {
        reader.fill(ReadSize::Large).await.unwrap();
    }
    writer.send(&reader.buffer).await.unwrap();
    writer.flush_stream(&[]).await.unwrap();
    reader.buffer.clear();
    assert!(poll_immediate(reader.fill(ReadSize::Large)).await.is_none());
    assert_eq!(
        (reader.buffer.capacity(), writer.pending.capacity()),
        (0, 0)
    );
}

#[tokio::test]
async fn read_ahead_bytes_come_first_after_reuniting_the_halves() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let connect = TcpStream::connect(listener.local_addr().unwrap());
    let (mut client, accepted) = tokio::try_join!(connect, listener.accept()).unwrap();
    client.write_all(b"PRI * HTTP/2.0").await.unwrap();
    let stream = Stream::from(accepted.0);
    assert_eq!((stream.alpn(), stream.is_tls()), (None, false));
    let (mut reader, mut writer) = stream.split();
    reader.fill(ReadSize::Small).await.unwrap();
    assert_eq!(&reader.buffer[..], b"PRI * HTTP/2.0");
    writer.send(b"before").await.unwrap();
    writer.flush().await.unwrap();

    let mut stream = reunite(reader, writer);
    client.write_all(b"\r\n\r\n").await.unwrap();
    client.shutdown().await.unwrap();
    let mut first = [0; 4];
    stream.read_exact(&mut first).await.unwrap();
    let mut rest = String::new();
    stream.read_to_string(&mut rest).await.unwrap();
    assert_eq!((&first, &*rest), (b"PRI ", "* HTTP/2.0\r\n\r\n"));
    stream.write_all(b", after").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert_eq!(response, "before, after");
}

#[tokio::test]
async fn what_a_stalled_receiver_leaves_of_a_splice_reaches_no_other_connection() {
    let mut stalled = Vec::new();
    for byte in [1, 2] {
        let ((mut sender, mut reader, _writer), (mut receiver, _, mut writer)) =
            (connection().await, connection().await);
        let message: Vec<u8> = [byte, 7, 9].repeat(8 << 20);
        let mut moved = 0;
        let splicing = async {
            while reader.buffer.is_empty() {
                moved += reader.splice(&writer).await.unwrap();
            }
        };
        tokio::select! {
            () = splicing => {}
            _ = sender.write_all(&message) => panic!("the receiver has not read"),
        }
        assert!(moved > 0);
        stalled.push(async move {
            let mut received = vec![0; moved + reader.buffer.len()];
            tokio::try_join!(
                writer.flush_stream(&reader.buffer),
                receiver.read_exact(&mut received)
            )
            .unwrap();
            assert!(message.starts_with(&received));
        });
    }
    futures_util::future::join_all(stalled).await;
}

#[tokio::test]
async fn a_splice_reports_the_reset_of_its_receiver() {
    let ((mut sender, mut reader, _writer), (receiver, _, writer)) =
        (connection().await, connection().await);
    let (receiver_in, receiver_out) = Stream::from(receiver).split();
    reset(receiver_in, receiver_out);
    poll_fn(|cx| writer.socket.tcp().poll_read_ready(cx))
        .await
        .unwrap();
    sender.write_all(b"data").await.unwrap();
    let spliced = reader.splice(&writer).await;
    assert!(
        matches!(
            spliced,
            Err(CopyError::Write(std::io::ErrorKind::ConnectionReset))
        ),
        "{spliced:?}"
    );
}
