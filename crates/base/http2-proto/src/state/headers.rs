//! Assembles header blocks from HEADERS and CONTINUATION frames, and starts streams with them.

use super::inbound::Expected;
use super::{Phase, Role, State};
use crate::config::BlockLimits;
use crate::error::{ConnectionError, Reason, StreamError};
use crate::frame::{self, CONTINUATION, END_HEADERS, END_STREAM, Frame, WITH_PRIORITY};
use crate::section::Section;

const SELF_DEPENDENCY: &str = "a stream depends on itself";

/// What a HEADERS frame has besides its fields.
#[derive(Debug, Clone, Copy)]
struct BlockStart {
    stream: u32,
    end_stream: bool,
    /// An error in RFC 7540, 5.3.1.
    depends_on_itself: bool,
}

/// A header block that waits for CONTINUATION frames.
#[derive(Debug)]
pub(super) struct PartialBlock {
    start: BlockStart,
    bytes: Vec<u8>,
    frames: usize,
}

impl State {
    /// The sequence number of the header block that has begun to arrive and is not complete.
    pub(crate) fn unfinished_block(&self) -> Option<u64> {
        let has_begun = self.partial_block.is_some() || frame::starts_headers(&self.partial_frame);
        has_begun.then_some(self.blocks)
    }

    pub(super) fn on_headers(&mut self, frame: Frame<'_>) -> Result<(), ConnectionError> {
        let mut block = frame.unpadded()?;
        let mut start = BlockStart {
            stream: frame.stream,
            end_stream: frame.has(END_STREAM),
            depends_on_itself: false,
        };
        if frame.has(WITH_PRIORITY) {
            let (priority, rest) = block.split_first_chunk().ok_or_else(frame::wrong_length)?;
            start.depends_on_itself = dependency(*priority) == frame.stream;
            block = rest;
        }
        if frame.has(END_HEADERS) {
            return self.on_block(start, block);
        }
        self.partial_block = Some(PartialBlock {
            start,
            bytes: block.to_vec(),
            frames: 1,
        });
        Ok(())
    }

    pub(super) fn on_continuation(
        &mut self,
        mut block: PartialBlock,
        frame: Frame<'_>,
    ) -> Result<(), ConnectionError> {
        if frame.kind != CONTINUATION || frame.stream != block.start.stream {
            return Err(ConnectionError::protocol(
                "another frame interrupts a header block",
            ));
        }
        block.frames += 1;
        if block.frames > self.block_limits().frames() {
            return Err(ConnectionError::overload(
                "a header block has too many frames",
            ));
        }
        if block.bytes.len() + frame.payload.len() > self.block_limits().wire_bytes {
            self.blame_size(frame.stream);
            return Err(ConnectionError::overload("a header block is far too large"));
        }
        block.bytes.extend_from_slice(frame.payload);
        if frame.has(END_HEADERS) {
            return self.on_block(block.start, &block.bytes);
        }
        self.partial_block = Some(block);
        Ok(())
    }

    pub(super) fn on_priority(&mut self, frame: Frame<'_>) -> Result<(), ConnectionError> {
        let id = frame.stream;
        if dependency(frame.fixed()?) != id {
            return Ok(());
        }
        if self.streams.find_open(id).is_none() {
            self.self_dependent = Some(id);
            return Ok(());
        }
        self.stream_error(
            id,
            Reason::PROTOCOL_ERROR,
            StreamError::Violation(SELF_DEPENDENCY),
        )
    }

    fn block_limits(&self) -> BlockLimits {
        match self.role {
            Role::Server => self.config.request_limits(),
            Role::Client => self.config.response_limits(),
        }
    }

    fn on_block(&mut self, start: BlockStart, block: &[u8]) -> Result<(), ConnectionError> {
        self.blocks += 1;
        self.empty_frames.refund();
        let mut section = Section::default();
        let limits = self.block_limits();
        section.decode(&mut self.decoder, block, limits)?;
        if start.depends_on_itself || self.self_dependent == Some(start.stream) {
            section.fail(SELF_DEPENDENCY);
        }
        let id = start.stream;
        if self.role == Role::Server && id > self.last_opened && !id.is_multiple_of(2) {
            return self.on_request(start, section);
        }
        let Some(key) = self.stream_for(id)? else {
            if self.role == Role::Client || !section.is_request() {
                return self.on_closed_stream(id);
            }
            // RFC 9113, 5.1 and 5.1.1.
            let reason = match self.streams.take_ended_by_peer(id) {
                true => Reason::STREAM_CLOSED,
                false => Reason::PROTOCOL_ERROR,
            };
            let cause = "a request reuses a stream id";
            return Err(ConnectionError { reason, cause });
        };
        let inbound = &mut self.streams[key].inbound;
        if inbound.is_ended() {
            return self.on_frame_after_end(id);
        }
        if let Err(error) =
            inbound.on_section(section, start.end_stream, self.config.head_bytes_max)
        {
            return self.stream_error(id, Reason::PROTOCOL_ERROR, error);
        }
        if self.discards_trailers {
            inbound.take_trailers();
        }
        self.close_if_done(key);
        Ok(())
    }

    /// Gives the request whose response is about to end the connection a more precise error.
    fn blame_size(&mut self, id: u32) {
        if self.role == Role::Client
            && let Some(key) = self.streams.find_open(id)
        {
            self.fail_stream(key, StreamError::HeadTooLarge);
        }
    }

    fn on_request(&mut self, start: BlockStart, section: Section) -> Result<(), ConnectionError> {
        let id = start.stream;
        self.last_opened = id;
        if self.has_sent_final_goaway {
            return Ok(());
        }
        self.last_processed = id;
        let is_full = self.streams.open_count() >= self.config.streams_max as usize;
        if is_full || self.phase >= Phase::Draining {
            return self.stream_error(id, Reason::REFUSED_STREAM, StreamError::Closed);
        }
        let request = section.into_request().map(Box::new).filter(|request| {
            let declares_body = request.content_length.is_some_and(|length| length > 0);
            !(start.end_stream && declares_body)
        });
        let Some(request) = request else {
            self.incoming.push_back(None);
            return self.stream_error(id, Reason::PROTOCOL_ERROR, StreamError::Closed);
        };
        let key = self.insert_stream(match start.end_stream {
            true => Expected::Nothing,
            false => Expected::Body(request.content_length),
        });
        self.incoming.push_back(Some((request, key)));
        Ok(())
    }
}

fn dependency([stream @ .., _weight]: [u8; 5]) -> u32 {
    frame::u31(stream)
}
