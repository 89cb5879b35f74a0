//! What the kernel knows about the peer of a TCP connection (`TCP_INFO` in tcp(7)).

use std::panic;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::socket::{AddressFamily, SockFlag, SockType, getsockopt, setsockopt, socket};
use nix::{getsockopt_impl, libc, setsockopt_impl, sockopt_impl};
use tokio::net::TcpStream;

/// The value of `tcpi_state` after a reset or a timeout.
const TCP_CLOSE: u8 = 7;
/// Linux 6.15 and later have this option.
const TCP_RTO_MAX_MS: libc::c_int = 44;
/// The kernel's own limit for the time between two retransmissions.
pub(crate) const RETRANSMIT_INTERVAL_DEFAULT: Duration = Duration::from_secs(120);

/// The kernel returns less of `TCP_INFO` than [`TcpState`] needs.
static IS_INFO_SHORT: AtomicBool = AtomicBool::new(false);

/// Finds out whether the kernel reports the state of connections. QEMU's emulation returns only a
/// few bytes of it, at which nix panics. This replaces the panic hook for a moment, so call it
/// before other threads have work.
pub fn detect_tcp_info() -> bool {
    let flags = SockFlag::SOCK_CLOEXEC;
    let Ok(socket) = socket(AddressFamily::Inet, SockType::Stream, flags, None) else {
        return true;
    };
    let hook = panic::take_hook();
    panic::set_hook(Box::new(|_| {}));
    let is_short = panic::catch_unwind(|| getsockopt(&socket, options::TcpInfo)).is_err();
    panic::set_hook(hook);
    IS_INFO_SHORT.store(is_short, Ordering::Relaxed);
    !is_short
}

/// Owns a socket, and lends it to code that runs outside the connection's task.
pub(crate) trait SocketOwner {
    fn with_socket(&self, action: &mut dyn FnMut(&TcpStream));
}

/// A sample of a connection's state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TcpState {
    /// The time since the peer last sent an acknowledgement or data, even repeated data.
    pub(crate) quiet: Duration,
    /// The time since it last sent new data.
    pub(crate) since_new_data: Duration,
    /// The segments without data that the peer has sent so far. It wraps around.
    pub(crate) bare_segments: u32,
    /// The keepalive and window probes that have been sent since.
    pub(crate) probes: u8,
    /// Whether the oldest unacknowledged data has been retransmitted.
    pub(crate) is_retransmitting: bool,
    /// The bytes that the peer has acknowledged so far.
    pub(crate) acknowledged: u64,
    /// Whether the kernel doubles the time between its retransmissions or window probes. A window
    /// that closed on data in flight is left out, because there the kernel gives up after twice the limit.
    pub(crate) is_backing_off: bool,
}

impl TcpState {
    /// `None` if the connection has ended, or if the kernel does not report its state.
    pub(crate) fn of(socket: &TcpStream) -> Option<Self> {
        if IS_INFO_SHORT.load(Ordering::Relaxed) {
            return None;
        }
        let info = getsockopt(socket, options::TcpInfo).ok()?;
        let quiet_ms = info.last_ack_received_ms.min(info.last_data_received_ms);
        (info.state != TCP_CLOSE).then(|| Self {
            quiet: Duration::from_millis(quiet_ms.into()),
            since_new_data: Duration::from_millis(info.last_data_received_ms.into()),
            bare_segments: info.segments_in.wrapping_sub(info.data_segments_in),
            probes: info.probes,
            is_retransmitting: info.retransmits > 0,
            acknowledged: info.bytes_acked,
            is_backing_off: info.backoff > 0 && (info.retransmits > 0 || info.in_flight == 0),
        })
    }

    /// Whether the peer owes an acknowledgement. A slow reader does not: it acknowledges window probes.
    pub(crate) fn is_unacknowledged(self) -> bool {
        self.is_retransmitting || self.probes > 0
    }
}

/// Limits the time between two retransmissions or window probes. Returns whether the kernel can.
pub(crate) fn limit_retransmit_interval(socket: &TcpStream, limit: Duration) -> bool {
    setsockopt(socket, options::TcpRtoMax, &(limit.as_millis() as u32)).is_ok()
}

/// The options that nix does not define, declared with its macro for that purpose.
#[allow(unreachable_pub)]
mod options {
    use super::{TCP_RTO_MAX_MS, getsockopt_impl, libc, setsockopt_impl, sockopt_impl};

    /// The start of `struct tcp_info`, as of Linux 4.6.
    #[derive(Debug, Clone, Copy)]
    #[repr(C)]
    pub struct Info {
        pub(super) state: u8,
        _congestion_state: u8,
        pub(super) retransmits: u8,
        pub(super) probes: u8,
        pub(super) backoff: u8,
        _options: [u8; 3],
        _timeouts_and_sizes: [u32; 4],
        pub(super) in_flight: u32,
        _segments_and_times_sent: [u32; 6],
        pub(super) last_data_received_ms: u32,
        pub(super) last_ack_received_ms: u32,
        _metrics_and_pacing: [u32; 15],
        pub(super) bytes_acked: u64,
        _bytes_received: u64,
        _segments_out: u32,
        pub(super) segments_in: u32,
        _unsent_and_round_trip: [u32; 2],
        pub(super) data_segments_in: u32,
        _data_segments_out: u32,
    }

    sockopt_impl!(TcpInfo, GetOnly, libc::IPPROTO_TCP, libc::TCP_INFO, Info);
    sockopt_impl!(TcpRtoMax, SetOnly, libc::IPPROTO_TCP, TCP_RTO_MAX_MS, u32);
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn only_segments_without_data_count_as_bare() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut socket = TcpStream::connect(address).await.unwrap();
        let (mut peer, _) = listener.accept().await.unwrap();
        let bare_segments = |socket: &TcpStream| TcpState::of(socket).unwrap().bare_segments;
        let before = bare_segments(&socket);

        peer.write_u8(1).await.unwrap();
        socket.read_u8().await.unwrap();
        assert_eq!(bare_segments(&socket), before);

        peer.shutdown().await.unwrap();
        socket.read_u8().await.unwrap_err();
        assert!(bare_segments(&socket) > before);
    }
}
