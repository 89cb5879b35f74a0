//! Ends relayed connections in each way, and checks what the other side sees.

use std::io::ErrorKind;
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::harness::{Backend, TIMEOUT};

/// More than the receiver's socket holds, so that the proxy still has some of it at the end.
const LENGTH: usize = 300_000;

/// An upstream that hands its connections to the test.
pub(crate) async fn accepting() -> (Backend, mpsc::Receiver<TcpStream>) {
    let (sender, accepted) = mpsc::channel(8);
    let backend = Backend::raw(move |stream, _| {
        let sender = sender.clone();
        async move { drop(sender.send(stream).await) }
    });
    (backend.await, accepted)
}

/// Ends the connections that `pair` opens in each way, from each side.
pub(crate) async fn assert_ends_are_kept(mut pair: impl AsyncFnMut() -> (TcpStream, TcpStream)) {
    for from_client in [true, false] {
        for ending in [Ending::Close, Ending::Reset, Ending::ResetWhileReceiving] {
            let (client, server) = pair().await;
            let (from, to) = if from_client {
                (client, server)
            } else {
                (server, client)
            };
            let ended = timeout(TIMEOUT, end(from, to, ending)).await.unwrap();
            let error = (ending != Ending::Close).then_some(ErrorKind::ConnectionReset);
            assert_eq!(
                ended,
                (LENGTH, error),
                "{ending:?}, from the client: {from_client}"
            );
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Ending {
    Close,
    Reset,
    /// The proxy is blocked in a write, which then takes the socket's only report of the reset.
    ResetWhileReceiving,
}

/// Returns how much `to` receives, and the error that follows.
async fn end(mut from: TcpStream, mut to: TcpStream, ending: Ending) -> (usize, Option<ErrorKind>) {
    if ending == Ending::ResetWhileReceiving {
        let pause = Duration::from_millis(100);
        while timeout(pause, to.write(&[0; 16 * 1024])).await.is_ok() {}
    }
    from.write_all(&vec![1; LENGTH]).await.unwrap();
    // The sender's own kernel discards what it has not sent at a reset.
    SockRef::from(&from).set_tcp_notsent_lowat(1).unwrap();
    let mut received = 0;
    while has_unsent(&from) {
        received += to.read(&mut [0; 4096]).await.unwrap();
    }
    if ending != Ending::Close {
        from.set_zero_linger().unwrap();
    }
    drop(from);
    // Gives the proxy the chance to act before the receiver makes room. The result must not depend on it.
    tokio::time::sleep(Duration::from_millis(50)).await;
    let mut rest = Vec::new();
    let error = to.read_to_end(&mut rest).await.err();
    (received + rest.len(), error.map(|it| it.kind()))
}

fn has_unsent(stream: &TcpStream) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let mut writable = [PollFd::new(stream, PollFlags::OUT)];
    let wait = Timespec::try_from(Duration::from_millis(2)).unwrap();
    poll(&mut writable, Some(&wait)) == Ok(0)
}

pub(crate) async fn skip_head(stream: &mut TcpStream) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
}
