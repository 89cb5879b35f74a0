//! Puts an error page in the place of an upstream's body. The response remains the upstream's for
//! filters, metrics and logs.

use std::time::Duration;

use bytes::{Buf as _, Bytes};
use http::Method;
use http_head::HeaderList;
use proxy_config::compiled::{ErrorPage, Variable};
use tokio::time::timeout;

use super::page::Page;
use crate::http::filter::header_edits::Variables;
use crate::http::request::context::RequestContext;
use crate::protocol::io::BodySource;
use crate::protocol::message::{BodyError, Framing, ResponseHead, Step};

/// Within these limits, a replaced body is read so that its connection can be reused.
const DISCARD_BYTES_MAX: usize = 256 * 1024;
const DISCARD_TIMEOUT: Duration = Duration::from_millis(50);

/// An upstream's body, or the page that replaces it.
pub(crate) struct ReplaceableBody<S> {
    upstream: S,
    page: Option<Bytes>,
    pub(crate) framing: Framing,
    /// Part of the upstream's body will never be read.
    pub(crate) is_abandoned: bool,
}

impl<S: BodySource> ReplaceableBody<S> {
    pub(crate) fn new(upstream: S, framing: Framing) -> Self {
        Self {
            upstream,
            page: None,
            framing,
            is_abandoned: false,
        }
    }

    /// Changes nothing if the page is unavailable.
    pub(crate) async fn replace(
        &mut self,
        entry: &ErrorPage,
        context: &RequestContext<'_>,
        response: &mut ResponseHead,
        endpoint: &str,
    ) {
        let variables = Variables::for_response(context, response.status.as_u16(), endpoint);
        let write = |variable: &Variable, out: &mut Vec<u8>| variables.write(variable, out);
        let message = response
            .status
            .canonical_reason()
            .unwrap_or_default()
            .as_bytes();
        let page = Page::new(entry, context.worker(), context.received, message, &write).await;
        let Some(page) = page else {
            return;
        };
        let body = page.into_body(&mut response.headers);
        if context.received.method != Method::HEAD {
            self.is_abandoned = timeout(DISCARD_TIMEOUT, self.discard()).await != Ok(Some(()));
            self.framing = match body.len() {
                0 => Framing::Empty,
                length => Framing::Length(length as u64),
            };
            self.page = Some(body);
        }
    }

    /// `None` unless it reaches the end.
    async fn discard(&mut self) -> Option<()> {
        let mut remaining = DISCARD_BYTES_MAX;
        loop {
            match self.upstream.step().ok()? {
                Step::Data(count) => {
                    self.upstream.consume(count);
                    remaining = remaining.checked_sub(count)?;
                }
                Step::Pending => self.upstream.fill().await.ok()?,
                Step::End => return Some(()),
            }
        }
    }
}

impl<S: BodySource> BodySource for ReplaceableBody<S> {
    fn step(&mut self) -> Result<Step, BodyError> {
        match self.page.as_ref().map(Bytes::len) {
            Some(0) => Ok(Step::End),
            Some(count) => Ok(Step::Data(count)),
            None => self.upstream.step(),
        }
    }

    async fn fill(&mut self) -> Result<(), BodyError> {
        match self.page {
            Some(_) => Ok(()),
            None => self.upstream.fill().await,
        }
    }

    fn data(&self, count: usize) -> &[u8] {
        match &self.page {
            Some(page) => &page[..count],
            None => self.upstream.data(count),
        }
    }

    fn consume(&mut self, count: usize) {
        match &mut self.page {
            Some(page) => page.advance(count),
            None => self.upstream.consume(count),
        }
    }

    fn take(&mut self, count: usize) -> Bytes {
        match &mut self.page {
            Some(page) => page.split_to(count),
            None => self.upstream.take(count),
        }
    }

    fn is_finished(&self) -> bool {
        match &self.page {
            Some(page) => page.is_empty(),
            None => self.upstream.is_finished(),
        }
    }

    fn take_trailers(&mut self) -> Option<HeaderList> {
        match self.page {
            Some(_) => None,
            None => self.upstream.take_trailers(),
        }
    }
}
