//! What the host functions of one instance read and change.
//!
//! It borrows nothing from the proxy and is `Send`, so an instance can start outside its worker.

pub(crate) mod attributes;
pub(crate) mod buffer;
pub(crate) mod calls;
pub(crate) mod fields;
mod limits;
pub(crate) mod log;
pub(crate) mod stream;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use proxy_filters::PluginProperties;
use tokio::time::Instant;
use wasmi::Memory;

use self::calls::{CallResponse, Calls, Ticket};
use self::limits::Limits;
use self::log::Log;
use self::stream::Stream;
use crate::abi::ROOT_CONTEXT;
use crate::journal::Journal;
use crate::plugin::Plugin;
use crate::shared::queues::Mailbox;

/// The data of an instance's store.
pub(crate) struct State {
    pub(crate) plugin: Arc<Plugin>,
    pub(crate) limits: Limits,
    /// Set once the module has been instantiated.
    pub(crate) memory: Option<Memory>,
    pub(crate) journal: Journal,
    /// A reusable buffer for the bytes that a host function returns.
    pub(crate) output: Vec<u8>,
    /// The context that host functions apply to.
    pub(crate) effective_context: u32,
    /// The requests that the running callback has made its effective context.
    pub(crate) selected: Vec<u32>,
    pub(crate) streams: BTreeMap<u32, Box<Stream>>,
    last_context: u32,
    pub(crate) root_properties: PluginProperties,
    pub(crate) calls: Calls,
    /// Set during `proxy_on_http_call_response`.
    pub(crate) call_response: Option<CallResponse>,
    pub(crate) timer: Option<Timer>,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) phase: Phase,
    pub(crate) log: Log,
}

/// The schedule of `proxy_on_tick`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timer {
    pub(crate) period: Duration,
    pub(crate) next: Instant,
}

/// How far the root context is from its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Serving,
    /// No request uses the instance any more.
    Unused,
    /// `proxy_on_done` has been called, and the plugin has until then to call `proxy_done`.
    Finishing(Instant),
    Done,
    /// `proxy_on_delete` has been queued, and no callback may follow it.
    Deleted,
}

impl State {
    pub(crate) fn new(plugin: Arc<Plugin>) -> Self {
        let memory_bytes = plugin.settings.memory_bytes;
        Self {
            plugin,
            limits: Limits { memory_bytes },
            memory: None,
            journal: Journal::default(),
            output: Vec::new(),
            effective_context: ROOT_CONTEXT,
            selected: Vec::new(),
            streams: BTreeMap::new(),
            last_context: ROOT_CONTEXT,
            root_properties: PluginProperties::new(),
            calls: Calls::default(),
            call_response: None,
            timer: None,
            mailbox: Arc::default(),
            phase: Phase::Serving,
            log: Log::default(),
        }
    }

    /// The effective context, if it is a request.
    pub(crate) fn stream(&mut self) -> Option<&mut Stream> {
        Some(self.streams.get_mut(&self.effective_context)?)
    }

    /// Returns the id of the new context. Ids are not reused until they wrap around, because
    /// plugins hold on to those of finished requests.
    pub(crate) fn add_stream(&mut self, stream: Box<Stream>) -> u32 {
        loop {
            self.last_context = self.last_context.checked_add(1).unwrap_or(ROOT_CONTEXT + 1);
            if !self.streams.contains_key(&self.last_context) {
                self.streams.insert(self.last_context, stream);
                return self.last_context;
            }
        }
    }

    pub(crate) fn is_tick_due(&self) -> bool {
        self.timer.is_some_and(|timer| timer.next <= Instant::now())
    }

    /// Accounts for the end of an HTTP call.
    pub(crate) fn end_call(&mut self, ticket: Ticket) {
        self.calls.release(ticket);
        if let Some(stream) = self.streams.get_mut(&ticket.context) {
            stream.calls = stream.calls.saturating_sub(1);
            stream.wake();
        }
    }
}
