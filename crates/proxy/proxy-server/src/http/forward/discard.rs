//! A response writer that discards the response, for requests that have no client.

use std::io;
use std::task::{Context, Poll};

use http_head::HeaderList;

use crate::protocol::io::{BodySink, BodySource, ResponseWriter};
use crate::protocol::message::{RequestHead, ResponseHead, Upgrade};
use crate::protocol::response::ResponseOptions;

/// Accepts everything, and never disconnects.
#[derive(Debug)]
pub(super) struct Discard;

impl ResponseWriter for Discard {
    type Body<'a> = Self;

    async fn send_continue(&mut self) -> io::Result<()> {
        Ok(())
    }

    async fn send_interim(&mut self, _: &ResponseHead) -> io::Result<()> {
        Ok(())
    }

    fn start_response(
        &mut self,
        _: &RequestHead,
        _: &mut ResponseHead,
        _: ResponseOptions<'_>,
    ) -> Self {
        Self
    }

    fn start_tunnel(&mut self, _: &ResponseHead, _: Upgrade<'_>) -> Self {
        Self
    }

    fn poll_disconnect(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}

impl BodySink for Discard {
    async fn send(&mut self, _: &[u8], _: bool) -> io::Result<()> {
        Ok(())
    }

    async fn forward(&mut self, body: &mut impl BodySource, count: usize) -> io::Result<()> {
        body.consume(count);
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }

    async fn finish(&mut self, _: Option<HeaderList>) -> io::Result<()> {
        Ok(())
    }

    fn upgrade(&mut self) {}

    fn poll_closed(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}
