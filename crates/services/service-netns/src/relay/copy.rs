//! Copies between two TCP connections. A half-close or a reset is passed on after the data before it.

use std::io;
use std::net::Shutdown;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use rustix::event::PollFlags;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::Notify;

use crate::sockets::is_ready;

/// The buffer of one direction. An idle connection has none.
const BUFFER_BYTES: usize = 64 * 1024;

struct Side<'a> {
    stream: &'a TcpStream,
    /// All that it sent has been passed on.
    is_finished: AtomicBool,
    /// The kernel reports a reset once, so after a write has seen it, reading ends as if cleanly.
    was_reset: AtomicBool,
    write_failed: Notify,
}

/// Returns when both connections can be closed. `sending` is dropped once all that `inside` will
/// ever send has left.
pub(super) async fn both_ways(inside: &TcpStream, outside: &TcpStream, sending: impl Send) {
    let [inside, outside] = [inside, outside].map(|stream| Side {
        stream,
        is_finished: AtomicBool::new(false),
        was_reset: AtomicBool::new(false),
        write_failed: Notify::new(),
    });
    tokio::select! {
        () = one_way(&inside, &outside, sending) => {}
        () = one_way(&outside, &inside, ()) => {}
    }
}

/// Makes closing the stream reset it.
pub(super) fn reset_on_close(stream: &TcpStream) {
    // It is closed either way.
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

/// The errors of `to` are left to the other direction, which first passes on what `to` has sent.
async fn one_way(from: &Side<'_>, to: &Side<'_>, sending: impl Send) {
    let _ = to.stream.set_nodelay(true);
    let copied = copy(from, to).await;
    let _ = all_sent(to.stream).await;
    if copied.is_err() || from.was_reset.load(Relaxed) {
        return reset_on_close(to.stream);
    }
    let _ = SockRef::from(to.stream).shutdown(Shutdown::Write);
    drop(sending);
    from.is_finished.store(true, Relaxed);
    if !to.is_finished.load(Relaxed) {
        tokio::select! {
            () = from.write_failed.notified() => {}
            _ = from.stream.ready(Interest::ERROR) => {}
        }
    }
}

/// Keeps reading after a write has failed, because a blocked sender might never read.
async fn copy(from: &Side<'_>, to: &Side<'_>) -> io::Result<()> {
    loop {
        from.stream.readable().await?;
        let mut buffer = Vec::with_capacity(BUFFER_BYTES);
        match from.stream.try_read_buf(&mut buffer) {
            Ok(0) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            _ => {}
        }
        if let Err(error) = write_all(to.stream, &buffer).await {
            to.was_reset
                .fetch_or(error.kind() != io::ErrorKind::BrokenPipe, Relaxed);
            to.write_failed.notify_one();
        }
        tokio::task::coop::consume_budget().await;
    }
}

async fn write_all(stream: &TcpStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        stream.writable().await?;
        match stream.try_write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            written => bytes = &bytes[written?..],
        }
    }
    Ok(())
}

/// Waits until the kernel has no unsent data, which a reset would discard.
async fn all_sent(stream: &TcpStream) -> io::Result<()> {
    SockRef::from(stream).set_tcp_notsent_lowat(1)?;
    let check = || match is_ready(stream, PollFlags::OUT) {
        true => Ok(()),
        false => Err(io::ErrorKind::WouldBlock.into()),
    };
    stream.async_io(Interest::WRITABLE, check).await
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    const LENGTH: usize = 4 << 20;

    async fn relayed_pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let pair = async || {
            let near = TcpStream::connect(listener.local_addr().unwrap()).await;
            (near.unwrap(), listener.accept().await.unwrap().0)
        };
        let ((client, inside), (outside, server)) = (pair().await, pair().await);
        tokio::spawn(async move { both_ways(&inside, &outside, ()).await });
        (client, server)
    }

    #[tokio::test]
    async fn a_response_follows_a_half_close() {
        let (mut client, mut server) = relayed_pair().await;
        tokio::spawn(async move {
            let mut request = Vec::new();
            server.read_to_end(&mut request).await.unwrap();
            server.write_all(&request).await.unwrap();
        });
        client.write_all(&vec![1; LENGTH]).await.unwrap();
        client.shutdown().await.unwrap();
        assert_eq!(client.read_to_end(&mut Vec::new()).await.unwrap(), LENGTH);
    }

    #[tokio::test]
    async fn a_reset_follows_the_data_before_it() {
        let (mut client, mut server) = relayed_pair().await;
        server.write_all(b"last words").await.unwrap();
        reset_on_close(&server);
        drop(server);
        let mut received = Vec::new();
        let error = client.read_to_end(&mut received).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        assert_eq!(received, b"last words");
    }

    #[tokio::test]
    async fn writing_to_a_closed_peer_fails() {
        let (mut client, server) = relayed_pair().await;
        drop(server);
        let writing = async { while client.write_all(&[0; 1024]).await.is_ok() {} };
        tokio::time::timeout(Duration::from_secs(60), writing)
            .await
            .unwrap();
    }
}
