//! A UDP socket with batched receives and segmentation offload.

use std::cell::RefCell;
use std::io::{self, IoSliceMut};
use std::net::UdpSocket;
use std::task::{Context, Poll};

use bytes::BytesMut;
use quinn::udp::{self, RecvMeta, UdpSocketState};
use quinn_proto::Transmit;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The messages of one receive call.
pub(crate) const BATCH: usize = 16;
/// With receive offload, one message holds many datagrams.
const MESSAGE_BYTES: usize = 64 << 10;
/// Larger datagrams are dropped. Clients are told of a lower limit.
const DATAGRAM_BYTES_MAX: usize = 2048;
/// The datagrams of one send call, which takes at most 64 KiB.
const SEGMENTS_MAX: usize = 40;
/// The requested size. The kernel caps it at its own limit.
const SEND_BUFFER_BYTES: usize = 1 << 20;

thread_local! {
    static MESSAGES: RefCell<[Vec<u8>; BATCH]> = RefCell::new([(); BATCH].map(|()| vec![0; MESSAGE_BYTES]));
}

#[derive(Debug)]
pub(crate) struct Datagram {
    pub(crate) meta: RecvMeta,
    pub(crate) bytes: BytesMut,
}

#[derive(Debug)]
pub(crate) struct Socket {
    io: AsyncFd<UdpSocket>,
    state: UdpSocketState,
}

impl Socket {
    pub(crate) fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        let _ = state.set_send_buffer_size((&socket).into(), SEND_BUFFER_BYTES);
        // With write interest, every sent datagram would wake the worker.
        #[expect(
            deprecated,
            reason = "sound for an owned socket that is never replaced; its successor is unsafe"
        )]
        let io = AsyncFd::with_interest(socket, Interest::READABLE)?;
        Ok(Self { io, state })
    }

    pub(crate) fn can_discover_mtu(&self) -> bool {
        !self.state.may_fragment()
    }

    pub(crate) fn segments_max(&self) -> usize {
        self.state.max_gso_segments().min(SEGMENTS_MAX)
    }

    /// Receives one batch. The task is woken when there is another.
    pub(crate) fn receive(&self, cx: &mut Context<'_>, mut on_datagram: impl FnMut(Datagram)) {
        while let Poll::Ready(Ok(mut readiness)) = self.io.poll_read_ready(cx) {
            let received = MESSAGES.with_borrow_mut(|messages| {
                let mut slices = messages.each_mut().map(|it| IoSliceMut::new(it));
                let mut metas = [RecvMeta::default(); BATCH];
                let count = self
                    .state
                    .recv((&self.io).into(), &mut slices, &mut metas)?;
                for (&meta, message) in metas[..count].iter().zip(&slices) {
                    if (1..=DATAGRAM_BYTES_MAX).contains(&meta.stride) && meta.addr.port() != 0 {
                        for bytes in message[..meta.len].chunks(meta.stride) {
                            on_datagram(Datagram {
                                meta,
                                bytes: bytes.into(),
                            });
                        }
                    }
                }
                io::Result::Ok(count)
            });
            match received.map_err(|error| error.kind()) {
                Ok(..BATCH) | Err(io::ErrorKind::WouldBlock) => readiness.clear_ready(),
                _ => return cx.waker().wake_by_ref(),
            }
        }
    }

    /// Returns false if the socket's buffer is full. To QUIC, any other failure is a lost packet.
    pub(crate) fn send(&self, transmit: &Transmit, buffer: &[u8]) -> bool {
        let transmit = udp::Transmit {
            destination: transmit.destination,
            ecn: transmit
                .ecn
                .and_then(|it| udp::EcnCodepoint::from_bits(it as u8)),
            contents: &buffer[..transmit.size],
            segment_size: transmit.segment_size,
            src_ip: transmit.src_ip,
        };
        let sent = self.state.try_send((&self.io).into(), &transmit);
        !sent.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }
}
