//! Whether the machine at the other end of one upstream connection still acknowledges it.
//!
//! The evidence is the kernel's: retransmissions, and keepalive probes without a response. A slow or
//! hung application therefore never looks silent. `TCP_USER_TIMEOUT` alone could not tell the two apart,
//! because it also ends a connection whose peer is not reading. Some paths drop keepalive probes, so those
//! count only while dials fail too.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Weak;
use std::time::Duration;

use proxy_config::compiled::{Cluster, TcpKeepalive};
use socket2::SockRef;
use tokio::net::TcpStream;

use super::reachability::Reach;
use crate::net::tcp_state::{
    RETRANSMIT_INTERVAL_DEFAULT, SocketOwner, TcpState, limit_retransmit_interval,
};

/// An established connection ends after this much silence, if another endpoint works.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Otherwise it outlasts an outage of about this length.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The kernel allows no more probes than these, which together last for [`OUTAGE_TIMEOUT`].
const DEFAULT_KEEPALIVE: TcpKeepalive = TcpKeepalive {
    time: Some(Duration::from_secs(10)),
    interval: Some(Duration::from_secs(7)),
    probes: Some(127),
};
/// The keepalive time of a connection that is asked for proof.
const PROMPT_TIME: Duration = Duration::from_secs(1);
/// No further probe is prompted after this many, so that they last for the outage.
const PROMPTS_MAX: u8 = 5;
/// The longest time between two retransmissions, so that a reboot or the end of an outage is noticed.
/// A machine that is back just before [`SILENCE_TIMEOUT`] resets its old connections this much later.
const RETRANSMIT_INTERVAL_MAX: Duration = Duration::from_secs(4);
/// The least time between two samples, which is the worker's tick.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// A connection is stalled after this many consecutive samples with an outstanding acknowledgement, and
/// silent after that many. Samples are counted, so that a stall of the worker is not blamed on the peer.
const STALLED_SAMPLES: u32 = 2;
const SILENT_SAMPLES: u32 = 7;
/// After a stall, data alone counts as a recovery once no probe has been lost for this many samples.
const RECOVERED_SAMPLES: u32 = 4;
/// The least time without a sign of the peer for each of the two.
const STALLED_TIME: Duration = Duration::from_secs(1);
const SILENT_TIME: Duration = Duration::from_secs(3);

/// What decides how long a connection outlasts an outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Keepalive {
    Default,
    /// The cluster's `tcp_keepalive`, whose socket options are left alone.
    Configured,
    /// The Service's `outage_timeout`.
    Service,
}

/// The state of one connection, which its requests and the worker's monitor share.
#[derive(Debug)]
pub(crate) struct Contact {
    socket: RefCell<Weak<dyn SocketOwner>>,
    keepalive: Keepalive,
    /// The number of requests that wait for a response head.
    waiting: Cell<u32>,
    evidence: Cell<Evidence>,
    /// Set while an instance's node does not respond to PING, although its kernel may.
    ping_silence: Cell<Option<Duration>>,
    /// The keepalive time to restore, while it is [`PROMPT_TIME`].
    usual_time: Cell<Option<Duration>>,
    tuning: Cell<Tuning>,
}

/// What the samples of a connection add up to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Evidence {
    unacknowledged_samples: u32,
    acknowledged_samples: u32,
    acknowledged: u64,
    bare_segments: u32,
    /// It has stalled, and nothing has shown since that the peer receives packets.
    is_in_doubt: bool,
    /// The time since the last sign that packets pass in both directions.
    quiet: Duration,
    is_stalled: bool,
    is_silent: bool,
}

/// The socket options that are set only while they are needed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Tuning {
    limits_back_off: bool,
    /// The kernel counts retransmissions, so more frequent ones would end the connection sooner.
    has_user_timeout: bool,
    /// A request that was given up must not arrive when the network returns.
    discards_on_close: bool,
}

/// Counts a request that waits for its response head, until it is dropped.
pub(crate) struct Awaiting<'a>(&'a Cell<u32>);

impl Contact {
    pub(super) fn new(socket: Weak<dyn SocketOwner>, cluster: &Cluster) -> Self {
        let keepalive = match (&cluster.service, &cluster.connections.tcp_keepalive) {
            (Some(_), _) => Keepalive::Service,
            (None, Some(_)) => Keepalive::Configured,
            (None, None) => Keepalive::Default,
        };
        Self {
            keepalive,
            ..Self::unwatched(socket)
        }
    }

    pub(super) fn unwatched(socket: Weak<dyn SocketOwner>) -> Self {
        Self {
            socket: RefCell::new(socket),
            keepalive: Keepalive::Configured,
            waiting: Cell::new(0),
            evidence: Cell::default(),
            ping_silence: Cell::new(None),
            usual_time: Cell::new(None),
            tuning: Cell::default(),
        }
    }

    /// Follows the socket to its new owner.
    pub(super) fn move_to(&self, socket: Weak<dyn SocketOwner>) {
        self.socket.replace(socket);
    }

    #[inline(always)]
    pub(crate) fn await_response(&self) -> Awaiting<'_> {
        self.waiting.update(|count| count + 1);
        Awaiting(&self.waiting)
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.waiting.get() > 0
    }

    /// Whether an acknowledgement is overdue. Such a connection gets no new requests.
    #[inline(always)]
    pub(super) fn is_stalled(&self) -> bool {
        self.evidence.get().is_stalled
    }

    /// For how long the peer has been silent, once that is too long to be a lost packet.
    #[inline(always)]
    pub(crate) fn silence(&self) -> Option<Duration> {
        let evidence = self.evidence.get();
        if evidence.is_silent {
            return Some(evidence.quiet);
        }
        self.ping_silence.get()
    }

    pub(super) fn set_ping_silence(&self, silence: Option<Duration>) {
        self.ping_silence.set(silence);
    }

    /// Whether the last sample left something to follow up, or a socket option to restore.
    pub(super) fn is_unsettled(&self) -> bool {
        self.evidence.get().unacknowledged_samples > 0
            || self.evidence.get().is_silent
            || self.evidence.get().is_in_doubt
            || self.usual_time.get().is_some()
            || self.tuning.get() != Tuning::default()
    }

    /// Takes a sample, and returns for how long the peer has been quiet. With `needs_proof`, a quiet
    /// connection sends keepalive probes at short intervals.
    pub(super) fn examine(&self, needs_proof: bool, reach: Option<Reach>) -> Option<Duration> {
        let mut quiet = None;
        self.with_socket(|socket| {
            let Some(state) = TcpState::of(socket) else {
                return self.evidence.set(Evidence::default());
            };
            let evidence = self.evidence.get().add(state, reach);
            self.evidence.set(evidence);
            if let Err(error) = self.tune(socket, state, needs_proof || evidence.is_in_doubt) {
                tracing::debug!(%error, "failed to set an option of an upstream socket");
            }
            quiet = Some(evidence.quiet);
        });
        quiet
    }

    /// Whether the connection should end if another endpoint works.
    pub(super) fn has_timed_out(&self) -> bool {
        let evidence = self.evidence.get();
        self.keepalive == Keepalive::Default
            && evidence.is_stalled
            && evidence.quiet >= SILENCE_TIMEOUT
    }

    /// Ends the connection as a reset by the peer would, so that no body is taken for complete. What
    /// has already arrived is relayed first.
    pub(super) fn abort(&self) {
        self.with_socket(|socket| {
            if rustix::io::ioctl_fionread(socket) == Ok(0) {
                // Connecting to AF_UNSPEC dissolves the connection, and wakes its task (connect(2)).
                let _ = rustix::net::connect_unspec(socket);
            }
        });
    }

    fn with_socket(&self, mut action: impl FnMut(&TcpStream)) {
        if let Some(owner) = self.socket.borrow().upgrade() {
            owner.with_socket(&mut action);
        }
    }

    fn tune(&self, stream: &TcpStream, state: TcpState, needs_proof: bool) -> io::Result<()> {
        let socket = SockRef::from(stream);
        let is_ours = self.keepalive != Keepalive::Configured;
        let wanted = Tuning {
            limits_back_off: is_ours && may_limit_back_off(state),
            has_user_timeout: self.keepalive == Keepalive::Default && state.is_retransmitting,
            discards_on_close: self.evidence.get().is_stalled,
        };
        let before = self.tuning.replace(wanted);
        if wanted.limits_back_off != before.limits_back_off {
            let limit = wanted.limits_back_off.then_some(RETRANSMIT_INTERVAL_MAX);
            limit_retransmit_interval(stream, limit.unwrap_or(RETRANSMIT_INTERVAL_DEFAULT));
        }
        if wanted.has_user_timeout != before.has_user_timeout {
            socket.set_tcp_user_timeout(wanted.has_user_timeout.then_some(OUTAGE_TIMEOUT))?;
        }
        if wanted.discards_on_close != before.discards_on_close {
            socket.set_linger(wanted.discards_on_close.then_some(Duration::ZERO))?;
        }
        // Setting the time restarts the keepalive timer, so that a probe that is due is sent at once.
        let set_time =
            |time| socket.set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(time));
        let is_quiet = state.quiet >= PROMPT_TIME / 2 || self.usual_time.get().is_some();
        if is_ours && needs_proof && is_quiet && state.probes < PROMPTS_MAX {
            if self.usual_time.get().is_none() {
                self.usual_time.set(Some(socket.tcp_keepalive_time()?));
            }
            set_time(PROMPT_TIME)?;
        } else if let Some(time) = self.usual_time.take() {
            set_time(time)?;
        }
        Ok(())
    }
}

impl Evidence {
    fn add(self, state: TcpState, reach: Option<Reach>) -> Self {
        let is_continued = state.acknowledged == self.acknowledged;
        let earlier = if is_continued {
            self.unacknowledged_samples
        } else {
            0
        };
        let samples = if state.is_unacknowledged() {
            earlier.saturating_add(1)
        } else {
            0
        };
        let clean = if state.is_unacknowledged() {
            0
        } else {
            self.acknowledged_samples + 1
        };
        // If only this node's packets are lost, the peer's keep arriving for a while.
        let blocked = SAMPLE_INTERVAL * if state.is_retransmitting { earlier } else { 0 };
        // A bare acknowledgement shows that the peer receives packets too. Its retransmissions do not.
        let got_bare_segment = state.bare_segments != self.bare_segments;
        let got_bare_ack = got_bare_segment && state.quiet < state.since_new_data;
        let is_in_doubt =
            self.is_in_doubt && is_continued && !got_bare_ack && clean < RECOVERED_SAMPLES;
        let doubted = if is_in_doubt {
            self.quiet + SAMPLE_INTERVAL
        } else if is_continued && !got_bare_segment {
            state.since_new_data.min(self.quiet + SAMPLE_INTERVAL)
        } else {
            Duration::ZERO
        };
        let quiet = state.quiet.max(blocked).max(doubted);
        let is_stalled = samples >= STALLED_SAMPLES && quiet >= STALLED_TIME;
        let is_proven = match reach {
            Some(Reach::Unreachable) => samples > 0,
            Some(Reach::NotAccepting) => samples >= SILENT_SAMPLES,
            _ => samples >= SILENT_SAMPLES && state.is_retransmitting,
        };
        Self {
            unacknowledged_samples: samples,
            acknowledged_samples: clean.min(RECOVERED_SAMPLES),
            acknowledged: state.acknowledged,
            bare_segments: state.bare_segments,
            is_in_doubt: is_in_doubt || is_stalled,
            quiet,
            is_stalled,
            is_silent: is_proven && quiet >= SILENT_TIME,
        }
    }
}

impl Drop for Awaiting<'_> {
    #[inline(always)]
    fn drop(&mut self) {
        self.0.update(|count| count - 1);
    }
}

/// The kernel gives up after a number of lost window probes, so those must not become more frequent.
/// Keepalive probes that were lost before data was written stay in the same count, and do not matter.
fn may_limit_back_off(state: TcpState) -> bool {
    state.is_backing_off && (state.is_retransmitting || state.probes == 0)
}

/// Enables TCP keepalive, with the cluster's settings if it has any.
pub(super) fn set_keepalive(
    stream: &TcpStream,
    keepalive: Option<&TcpKeepalive>,
) -> io::Result<()> {
    let keepalive = keepalive.unwrap_or(&DEFAULT_KEEPALIVE);
    let mut options = socket2::TcpKeepalive::new();
    if let Some(time) = keepalive.time {
        options = options.with_time(time);
    }
    if let Some(interval) = keepalive.interval {
        options = options.with_interval(interval);
    }
    if let Some(probes) = keepalive.probes {
        options = options.with_retries(probes);
    }
    SockRef::from(stream).set_tcp_keepalive(&options)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn after(samples: impl IntoIterator<Item = TcpState>) -> Evidence {
        let add = |evidence: Evidence, state| evidence.add(state, None);
        samples.into_iter().fold(Evidence::default(), add)
    }

    #[test]
    fn data_from_the_peer_does_not_hide_that_nothing_reaches_it() {
        let blocked = TcpState {
            is_retransmitting: true,
            ..TcpState::default()
        };
        assert!(!after([blocked; 2]).is_stalled);
        assert!(after([blocked; 3]).is_stalled);
        assert!(after([blocked; 7]).is_silent);

        let probing = TcpState {
            quiet: 2 * STALLED_TIME,
            probes: 1,
            ..TcpState::default()
        };
        let (data, ack) = (
            TcpState::default(),
            TcpState {
                since_new_data: SAMPLE_INTERVAL,
                bare_segments: 1,
                ..TcpState::default()
            },
        );
        let trickle = [probing, probing, data, data].into_iter().cycle().take(62);
        assert!(after(trickle.clone()).quiet >= SILENCE_TIMEOUT);
        assert_eq!(after(trickle.clone().chain([ack])).quiet, Duration::ZERO);
        assert_eq!(after(trickle.chain([data; 4])).quiet, Duration::ZERO);
    }

    #[test]
    fn a_retransmission_by_the_peer_is_no_acknowledgement() {
        let repeated = TcpState {
            since_new_data: SILENCE_TIMEOUT,
            ..TcpState::default()
        };
        let probing = TcpState {
            quiet: 2 * STALLED_TIME,
            probes: 1,
            ..repeated
        };
        let samples = [probing, probing, repeated, repeated].into_iter().cycle();
        let evidence = after(samples.take(62));
        assert!(evidence.is_stalled && evidence.quiet >= SILENCE_TIMEOUT);

        // Before the first stall, the time counts too, until something else arrives.
        let evidence = after([repeated; 6]);
        assert!(!evidence.is_stalled && evidence.quiet == SILENT_TIME);
        let mut others = [repeated; 3];
        others[0].since_new_data = Duration::ZERO;
        others[1].bare_segments = 1;
        others[2].acknowledged = 1;
        for state in others {
            assert_eq!(evidence.add(state, None).quiet, Duration::ZERO);
        }
    }

    #[test]
    fn retransmissions_stay_frequent_after_lost_keepalive_probes() {
        let probing = TcpState {
            is_backing_off: true,
            probes: 2,
            ..TcpState::default()
        };
        assert!(!may_limit_back_off(probing));
        assert!(may_limit_back_off(TcpState {
            is_retransmitting: true,
            ..probing
        }));
    }

    #[test]
    fn failed_dials_alone_do_not_make_a_quiet_connection_silent() {
        let quiet = TcpState {
            quiet: SILENCE_TIMEOUT,
            ..TcpState::default()
        };
        assert!(
            !Evidence::default()
                .add(quiet, Some(Reach::Unreachable))
                .is_silent
        );
        assert!(
            Evidence::default()
                .add(TcpState { probes: 1, ..quiet }, Some(Reach::Unreachable))
                .is_silent
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        /// A lossy link acknowledges more between two samples, and a slow reader acknowledges every probe.
        #[test]
        fn a_peer_that_acknowledges_never_stalls(samples in prop::collection::vec((any::<bool>(), 0..200_000_u64), 1..80)) {
            let mut evidence = Evidence::default();
            for (is_retransmitting, quiet_ms) in samples {
                let state = TcpState {
                    quiet: Duration::from_millis(quiet_ms),
                    is_retransmitting,
                    acknowledged: evidence.acknowledged + u64::from(is_retransmitting),
                    ..TcpState::default()
                };
                evidence = evidence.add(state, None);
                prop_assert!(!evidence.is_stalled && !evidence.is_silent);
            }
        }
    }

    #[tokio::test]
    async fn sets_the_tcp_keepalive_options() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let socket = SockRef::from(&stream);
        assert!(!socket.keepalive().unwrap());
        let keepalive = TcpKeepalive {
            time: Some(Duration::from_secs(77)),
            interval: Some(Duration::from_secs(7)),
            probes: None,
        };
        let default_probes = socket.tcp_keepalive_retries().unwrap();
        set_keepalive(&stream, Some(&keepalive)).unwrap();
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap().as_secs(), 77);
        assert_eq!(socket.tcp_keepalive_interval().unwrap().as_secs(), 7);
        assert_eq!(socket.tcp_keepalive_retries().unwrap(), default_probes);
    }
}
