//! A response's body on its way from the upstream to the client.
//!
//! Owns the copying from one end to the other. Reads no more than the client takes.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;

use crate::net::timer::Progress;
use crate::protocol::grpc;
use crate::protocol::http1::{BodyFault, Step};
use crate::protocol::io::{Sink, Source};

/// Why a response body did not come through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RelayFault {
    /// The upstream broke off.
    Upstream,
    /// It reset the stream.
    Reset,
    /// The client takes no more.
    Client,
}

impl From<BodyFault> for RelayFault {
    fn from(fault: BodyFault) -> Self {
        match fault {
            BodyFault::Reset => Self::Reset,
            _ => Self::Upstream,
        }
    }
}

/// Copies a response body; what is pending at the client (the head) goes with its first bytes. Tells
/// the status that the trailers of a call of gRPC have.
pub(crate) async fn relay(
    upstream: &mut impl Source,
    client: &mut impl Sink,
    progress: &Progress,
) -> Result<Option<u16>, RelayFault> {
    loop {
        match upstream.step() {
            Ok(Step::Data(count)) => {
                let sent = client.pass(upstream, count).await;
                sent.map_err(|_| RelayFault::Client)?;
                // Where more is always at hand, this alone tells that it flows.
                if !upstream.is_over() {
                    progress.mark();
                }
            }
            Ok(Step::More) => {
                client.flush().await.map_err(|_| RelayFault::Client)?;
                progress.mark();
                more(upstream, client).await?;
                progress.mark();
            }
            Ok(Step::End) => break,
            Err(fault) => return Err(fault.into()),
        }
    }
    let trailers = upstream.take_trailers();
    let status = trailers.as_ref().and_then(grpc::status);
    let finished = client.finish(trailers).await;
    finished.map_err(|_| RelayFault::Client)?;
    Ok(status)
}

/// Waits for more of the body, or for the client to take no more.
pub(crate) async fn more(
    upstream: &mut impl Source,
    client: &mut impl Sink,
) -> Result<(), RelayFault> {
    let mut more = pin!(upstream.more());
    poll_fn(|cx| {
        if let Poll::Ready(more) = more.as_mut().poll(cx) {
            return Poll::Ready(more.map_err(RelayFault::from));
        }
        client.poll_broken(cx).map(|()| Err(RelayFault::Client))
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use http::HeaderMap;
    use tokio::time::Instant;

    use super::*;
    use crate::http::forward::mirror::Nobody;

    /// A body of which more is always at hand.
    struct AtHand(usize);

    impl Source for AtHand {
        fn step(&mut self) -> Result<Step, BodyFault> {
            Ok(match self.0 {
                0 => Step::End,
                _ => Step::Data(1),
            })
        }

        async fn more(&mut self) -> Result<(), BodyFault> {
            unreachable!("nobody has to wait for it")
        }

        fn data(&self, count: usize) -> &[u8] {
            &b"x"[..count]
        }

        fn consume(&mut self, count: usize) {
            self.0 -= count;
        }

        fn take(&mut self, count: usize) -> Bytes {
            self.consume(count);
            Bytes::from_static(b"x")
        }

        fn is_over(&self) -> bool {
            self.0 == 0
        }

        fn take_trailers(&mut self) -> Option<HeaderMap> {
            None
        }
    }

    #[tokio::test]
    async fn what_never_has_to_be_waited_for_does_not_stand_still() {
        let began = Instant::now();
        let progress = Progress::new(began);
        relay(&mut AtHand(2), &mut Nobody, &progress).await.unwrap();
        assert!(progress.limit(Duration::ZERO) > began);
    }
}
