//! The task that gives an instance its timer, its queue notifications and the responses to its
//! HTTP calls, and that ends its root context.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use http::{HeaderMap, HeaderValue, StatusCode, header};
use proxy_client::{Error, Limits, Response};
use proxy_filters::ClusterClient;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep_until};

use crate::abi::{Arguments, Callback, ROOT_CONTEXT};
use crate::state::calls::{CallResponse, Ticket};
use crate::state::fields::Fields;
use crate::state::{Phase, State};
use crate::vm::Vm;

/// How long a plugin may defer the end of its root context.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// The least time after a failed tick, so that one that loops cannot occupy the worker.
const FAILED_TICK_DELAY: Duration = Duration::from_secs(1);

type CallsInFlight = JoinSet<(Ticket, Result<Response, Error>)>;

pub(super) async fn run(vm: Rc<RefCell<Vm>>, clusters: Rc<dyn ClusterClient>) {
    let mailbox = vm.borrow_mut().state().mailbox.clone();
    let mut calls = CallsInFlight::new();
    while !is_finished(&mut vm.borrow_mut()) {
        send_calls(vm.borrow_mut().state(), &*clusters, &mut calls);
        let deadline = next_deadline(vm.borrow_mut().state());
        tokio::select! {
            Some(Ok((ticket, result))) = calls.join_next() => {
                deliver_response(&mut vm.borrow_mut(), ticket, result);
            }
            () = mailbox.wake.notified() => {
                let Some(queue) = mailbox.next_ready() else { continue };
                call_root(&mut vm.borrow_mut(), Callback::QueueReady, [ROOT_CONTEXT, queue, 0, 0, 0]);
            }
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                tick(&mut vm.borrow_mut());
            }
        }
        // A callback can cause the next one, and requests must not wait for that to end.
        yield_now().await;
    }
    call_root(
        &mut vm.borrow_mut(),
        Callback::Delete,
        [ROOT_CONTEXT, 0, 0, 0, 0],
    );
}

/// Asks an unused instance to finish, and returns whether it has or is out of time.
fn is_finished(vm: &mut Vm) -> bool {
    match vm.state().phase {
        Phase::Serving => false,
        Phase::Unused => {
            vm.state().phase = Phase::Finishing(Instant::now() + FINISH_TIMEOUT);
            let is_deferred = vm.call(Callback::Done, [ROOT_CONTEXT, 0, 0, 0, 0]) == Ok(0);
            !is_deferred || vm.state().phase == Phase::Done
        }
        Phase::Finishing(deadline) => Instant::now() >= deadline,
        Phase::Done => true,
    }
}

fn next_deadline(state: &State) -> Option<Instant> {
    let tick = state.timer.map(|timer| timer.next);
    match state.phase {
        Phase::Finishing(deadline) => Some(tick.map_or(deadline, |tick| tick.min(deadline))),
        _ => tick,
    }
}

fn tick(vm: &mut Vm) {
    if (vm.state().timer).is_none_or(|timer| timer.next > Instant::now()) {
        return;
    }
    let has_succeeded = call_root(vm, Callback::Tick, [ROOT_CONTEXT, 0, 0, 0, 0]);
    let (failed_ticks, delay_min) = match has_succeeded {
        true => (0, Duration::ZERO),
        false => (vm.failed_ticks.saturating_add(1), FAILED_TICK_DELAY),
    };
    vm.failed_ticks = failed_ticks;
    if let Some(timer) = &mut vm.state().timer {
        timer.next = Instant::now() + timer.period.max(delay_min);
    }
}

/// Runs a callback of the root context. If it fails while it acts for a request, that fails too.
fn call_root(vm: &mut Vm, callback: Callback, arguments: Arguments) -> bool {
    let result = vm.call(callback, arguments);
    if let Err(failure) = result {
        let context = vm.state().effective_context;
        vm.fail_request(context, failure.name());
    }
    result.is_ok()
}

fn send_calls(state: &mut State, clusters: &dyn ClusterClient, in_flight: &mut CallsInFlight) {
    for call in state.calls.unsent.drain(..) {
        let limits = Limits {
            timeout: call.timeout,
            body_bytes_max: state.plugin.body_bytes_max(),
        };
        let (ticket, response) = (
            call.ticket,
            clusters.send(&call.cluster, call.request, limits),
        );
        in_flight.spawn_local(async move { (ticket, response.await) });
    }
}

fn deliver_response(vm: &mut Vm, ticket: Ticket, result: Result<Response, Error>) {
    let response = as_in_envoy(result).map(|response| CallResponse {
        status: response.status,
        headers: Fields::of_response(response.status, &response.headers),
        body: response.body,
        trailers: Fields::of_trailers(&response.trailers),
    });
    let [headers, body, trailers] = response.as_ref().map_or([0; 3], |it| {
        [
            it.headers.count(),
            it.body.len() as u32,
            it.trailers.count(),
        ]
    });
    vm.state().call_response = response;
    let arguments = [ROOT_CONTEXT, ticket.token, headers, body, trailers];
    if ticket.context == ROOT_CONTEXT {
        vm.has_lost_response |= !call_root(vm, Callback::HttpCallResponse, arguments);
    } else if let Err(failure) = vm.call(Callback::HttpCallResponse, arguments) {
        vm.fail_request(ticket.context, failure.name());
    }
    vm.state().call_response = None;
    vm.state().end_call(ticket);
}

/// Envoy passes its own 503 or 504 to the plugin, and plugins rely on there being a status.
fn as_in_envoy(result: Result<Response, Error>) -> Option<Response> {
    let (status, body) = match result {
        Ok(response) => return Some(response),
        Err(Error::BodyTooLarge) => return None,
        Err(Error::Timeout) => (StatusCode::GATEWAY_TIMEOUT, "upstream request timeout"),
        Err(Error::Failed(error) | Error::InvalidResponse(error)) => {
            tracing::debug!(%error, "an HTTP call of a plugin failed");
            (StatusCode::SERVICE_UNAVAILABLE, "upstream unavailable")
        }
    };
    let headers = HeaderMap::from_iter([
        (header::CONTENT_LENGTH, body.len().into()),
        (header::CONTENT_TYPE, HeaderValue::from_static("text/plain")),
    ]);
    Some(Response {
        status,
        headers,
        body: body.into(),
        trailers: HeaderMap::new(),
    })
}
