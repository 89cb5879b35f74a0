//! A send-and-expect health check.

use std::io;

use memchr::memmem::Finder;
use proxy_config::compiled::ProbeStep;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout_at};

use super::HealthCheckError;

/// The limit on the bytes read in all steps together.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// Runs the steps in order. An error quotes nothing that was sent or received.
pub(super) async fn check(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    steps: &[ProbeStep],
    deadline: Instant,
) -> Result<(), HealthCheckError> {
    let mut dialogue = Dialogue {
        stream,
        received: Vec::new(),
        searched: 0,
    };
    for (index, step) in steps.iter().enumerate() {
        let result = timeout_at(deadline, dialogue.run(step)).await;
        let result = result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        result.map_err(|cause| HealthCheckError::Step {
            number: index + 1,
            cause,
        })?;
    }
    Ok(())
}

struct Dialogue<S> {
    stream: S,
    received: Vec<u8>,
    /// The next match cannot start before this offset.
    searched: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Dialogue<S> {
    async fn run(&mut self, ProbeStep { send, expect }: &ProbeStep) -> io::Result<()> {
        self.stream.write_all(send).await?;
        self.stream.flush().await?;
        let finder = Finder::new(expect);
        loop {
            if let Some(at) = finder.find(&self.received[self.searched..]) {
                self.searched += at + expect.len();
                return Ok(());
            }
            let length = self.received.len();
            self.searched = self.searched.max(length.saturating_sub(expect.len()));
            let mut limited = (&mut self.stream).take((RESPONSE_BYTES_MAX - length) as u64);
            if limited.read_buf(&mut self.received).await? == 0 {
                let expect = expect.escape_ascii();
                return Err(io::Error::other(match length {
                    RESPONSE_BYTES_MAX => format!("no \"{expect}\" in the first {length} bytes"),
                    _ => format!("the connection closed without \"{expect}\""),
                }));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The response arrives `chunk` bytes at a time.
    async fn run(response: &[u8], chunk: usize, expected: &[&str]) -> Result<(), String> {
        let (client, mut server) = tokio::io::duplex(chunk);
        let step = |it: &&str| ProbeStep {
            send: Vec::new(),
            expect: it.as_bytes().into(),
        };
        let steps = Vec::from_iter(expected.iter().map(step));
        let checking = check(client, &steps, Instant::now() + Duration::from_secs(60));
        let serving = async move { server.write_all(response).await };
        tokio::join!(checking, serving)
            .0
            .map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn matches_follow_each_other_however_the_response_is_split() {
        for chunk in 1..=9 {
            assert_eq!(
                run(b"aaab-cd-e", chunk, &["aab", "", "cd", "-e"]).await,
                Ok(())
            );
            for expected in [["cd", "ab"], ["ab", "b-"]] {
                let error = run(b"aaab-cd-e", chunk, &expected).await.unwrap_err();
                assert!(
                    error.starts_with("step 2: the connection closed"),
                    "{error}"
                );
            }
        }
    }

    #[tokio::test]
    async fn the_response_is_limited() {
        let response = "-".repeat(RESPONSE_BYTES_MAX - 1) + "ab";
        assert_eq!(run(response.as_bytes(), 1000, &["a"]).await, Ok(()));
        let error = run(response.as_bytes(), 1000, &["b"]).await.unwrap_err();
        assert_eq!(error, "step 1: no \"b\" in the first 65536 bytes");
    }
}
