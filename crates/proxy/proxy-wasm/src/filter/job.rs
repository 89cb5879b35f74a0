//! The callbacks that an instance can be asked to run, and what their results mean.

use std::time::Duration;

use tokio::time::Instant;

use crate::abi::{Arguments, Callback, Direction, ROOT_CONTEXT};
use crate::error::Failure;
use crate::state::calls::{CallResponse, Ticket};
use crate::state::fields::Fields;
use crate::state::stream::Stream;
use crate::state::{Phase, State};
use crate::vm::Vm;

const CONTINUE: u32 = 0;
/// The C++ and AssemblyScript SDKs have further actions, which always pause the body too.
const PAUSE: u32 = 1;
/// A second way to continue headers, in those SDKs.
const CONTINUE_HEADERS: u32 = 2;
/// The least time after a failed tick.
const FAILED_TICK_DELAY: Duration = Duration::from_secs(1);
/// After a tick that ran out of time, requests have the instance for this many times as long.
const LOOPING_TICK_DELAY_FACTOR: u32 = 10;

/// One callback. A number is the context of a request, unless noted.
pub(super) enum Job {
    Create(u32),
    Deliver(u32, Delivery),
    /// One of the final callbacks of a request.
    End(u32, Callback),
    /// Without a response if that was too large.
    CallResponse(Ticket, Option<Box<CallResponse>>),
    Tick,
    /// With the id of the queue.
    QueueReady(u32),
    /// One of the final callbacks of the root context.
    EndRoot(Callback),
}

/// Shows the plugin a part of a message, which it may pause.
pub(super) struct Delivery {
    pub(super) direction: Direction,
    pub(super) part: Part,
    pub(super) is_last: bool,
}

pub(super) enum Part {
    Head,
    Body,
    Trailers(Box<Fields>),
}

impl Job {
    /// The request that waits for it.
    pub(super) fn request(&self) -> Option<u32> {
        match self {
            Self::Create(id) | Self::Deliver(id, _) => Some(*id),
            _ => None,
        }
    }

    /// The size of the bodies that the callback may be working on.
    pub(super) fn body_bytes(&self, state: &State) -> u64 {
        let context = match self {
            Self::Deliver(id, _) | Self::End(id, _) => *id,
            Self::CallResponse(ticket, _) => ticket.context,
            _ => state.effective_context,
        };
        let (stream, call) = (state.streams.get(&context), state.call_response.as_ref());
        stream.map_or(0, |it| it.request.body_bytes + it.response.body_bytes)
            + call.map_or(0, |it| it.body.len() as u64)
    }

    /// Whether a request cannot continue before it has run.
    pub(super) fn delays_request(&self) -> bool {
        self.request().is_some()
            || matches!(self, Self::CallResponse(ticket, _) if ticket.context != ROOT_CONTEXT)
    }

    pub(super) fn is_root_event(&self) -> bool {
        matches!(self, Self::Tick | Self::QueueReady(_) | Self::EndRoot(_))
    }

    /// Sets up what the callback reads. `None` if it is no longer needed.
    pub(super) fn prepare(&mut self, vm: &mut Vm) -> Option<(Callback, Arguments)> {
        let state = vm.state();
        match self {
            Self::Create(id) => Some((Callback::ContextCreate, [*id, ROOT_CONTEXT, 0, 0, 0])),
            Self::Deliver(id, delivery) => {
                let size = delivery.prepare(state.streams.get_mut(id)?)?;
                let is_last = delivery.is_last.into();
                Some((delivery.callback(), [*id, size, is_last, 0, 0]))
            }
            Self::End(id, callback) => {
                (state.streams.get(id)?.is_created).then_some((*callback, [*id, 0, 0, 0, 0]))
            }
            Self::CallResponse(ticket, response) => {
                let [headers, body, trailers] = response.as_ref().map_or([0; 3], |it| {
                    let body = it.body.len() as u32;
                    [it.headers.count(), body, it.trailers.count()]
                });
                state.call_response = response.take().map(|response| *response);
                let arguments = [ROOT_CONTEXT, ticket.token, headers, body, trailers];
                Some((Callback::HttpCallResponse, arguments))
            }
            Self::Tick => {
                (state.is_tick_due()).then_some((Callback::Tick, [ROOT_CONTEXT, 0, 0, 0, 0]))
            }
            Self::QueueReady(queue) => {
                Some((Callback::QueueReady, [ROOT_CONTEXT, *queue, 0, 0, 0]))
            }
            Self::EndRoot(callback) => Some((*callback, [ROOT_CONTEXT, 0, 0, 0, 0])),
        }
    }

    /// Acts on the result of the callback.
    pub(super) fn complete(&self, vm: &mut Vm, result: Result<u32, Failure>, cpu_used: Duration) {
        if let Err(failure) = result {
            let context = match self {
                Self::Create(id) | Self::Deliver(id, _) => *id,
                Self::CallResponse(ticket, _) if ticket.context != ROOT_CONTEXT => ticket.context,
                // The response has been sent, so a failure no longer affects it.
                Self::End(..) => return,
                _ => vm.state().effective_context,
            };
            // Otherwise a client could get past the plugin by overloading it.
            let settings = &vm.state().plugin.settings;
            let is_stopped_early = failure == Failure::OutOfFuel && cpu_used <= settings.cpu_limit;
            let fail_open = settings.fail_open && !is_stopped_early;
            vm.fail_request(context, failure.name(), fail_open);
        }
        let state = vm.state();
        let stream = self.request().and_then(|id| state.streams.get_mut(&id));
        match (self, stream, result) {
            (Self::Create(_), Some(stream), Ok(_)) => stream.is_created = true,
            (Self::Deliver(_, delivery), Some(stream), Ok(action)) => {
                delivery.complete(stream, action, state.plugin.settings.pause_headers_only);
            }
            (Self::CallResponse(ticket, _), ..) => {
                state.call_response = None;
                state.end_call(*ticket);
                vm.has_lost_response |= ticket.context == ROOT_CONTEXT && result.is_err();
            }
            (Self::Tick, ..) => schedule_tick(vm, result.err()),
            // With 0, the plugin defers its end.
            (Self::EndRoot(Callback::Done), ..) if result != Ok(0) => state.phase = Phase::Done,
            _ => {}
        }
    }
}

impl Delivery {
    fn callback(&self) -> Callback {
        match (self.direction, &self.part) {
            (Direction::Request, Part::Head) => Callback::RequestHeaders,
            (Direction::Request, Part::Body) => Callback::RequestBody,
            (Direction::Request, Part::Trailers(_)) => Callback::RequestTrailers,
            (Direction::Response, Part::Head) => Callback::ResponseHeaders,
            (Direction::Response, Part::Body) => Callback::ResponseBody,
            (Direction::Response, Part::Trailers(_)) => Callback::ResponseTrailers,
        }
    }

    /// Returns the size of the part, in fields or in bytes.
    fn prepare(&mut self, stream: &mut Stream) -> Option<u32> {
        if stream.is_interrupted() {
            return None;
        }
        stream.has_new_call = false;
        let message = stream.message(self.direction);
        // Set first, because the plugin may resume the message before it returns.
        message.is_paused = true;
        Some(match &mut self.part {
            Part::Head => message.headers.as_ref()?.count(),
            Part::Body => message.body.as_ref()?.bytes().len() as u32,
            Part::Trailers(fields) => message
                .trailers
                .insert(std::mem::take(&mut **fields))
                .count(),
        })
    }

    fn complete(&self, stream: &mut Stream, action: u32, pause_headers_only: bool) {
        let (is_head, has_called) = (matches!(self.part, Part::Head), stream.has_new_call);
        let message = stream.message(self.direction);
        message.has_called = has_called || (message.has_called && message.is_head_held);
        if action == CONTINUE || (is_head && action == CONTINUE_HEADERS) {
            message.resume();
        } else if is_head && action == PAUSE && pause_headers_only && !self.is_last {
            message.is_head_held = message.is_paused;
        }
    }
}

fn schedule_tick(vm: &mut Vm, failure: Option<Failure>) {
    vm.failed_ticks = failure.map_or(0, |_| vm.failed_ticks.saturating_add(1));
    let state = vm.state();
    let delay_min = match failure {
        None => Duration::ZERO,
        Some(Failure::OutOfFuel) => {
            FAILED_TICK_DELAY.max(LOOPING_TICK_DELAY_FACTOR * state.plugin.settings.cpu_limit)
        }
        Some(_) => FAILED_TICK_DELAY,
    };
    if let Some(timer) = &mut state.timer {
        timer.next = Instant::now() + timer.period.max(delay_min);
    }
}
