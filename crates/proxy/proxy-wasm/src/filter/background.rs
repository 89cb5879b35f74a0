//! The task that continues the long callbacks of an instance, gives it its timer, its queue
//! notifications and the responses to its HTTP calls, and ends its root context.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use http::{HeaderMap, HeaderValue, StatusCode, header};
use proxy_client::{Error, Limits, Response};
use proxy_filters::ClusterClient;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep_until};

use super::job::Job;
use super::scheduler::Scheduler;
use crate::abi::Callback;
use crate::state::calls::{CallResponse, Ticket};
use crate::state::fields::Fields;
use crate::state::{Phase, State};

/// How long a plugin may defer the end of its root context.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn run(scheduler: Rc<RefCell<Scheduler>>, clusters: Rc<dyn ClusterClient>) {
    let mailbox = scheduler.borrow_mut().vm.state().mailbox.clone();
    let mut calls = JoinSet::new();
    loop {
        let (is_idle, deadline) = {
            let mut scheduler = scheduler.borrow_mut();
            scheduler.resume();
            submit_root_events(&mut scheduler);
            if scheduler.vm.state().phase == Phase::Deleted {
                break;
            }
            send_calls(scheduler.vm.state(), &*clusters, &mut calls);
            (scheduler.is_idle(), next_deadline(scheduler.vm.state()))
        };
        tokio::select! {
            biased;
            Some(Ok(response)) = calls.join_next() => scheduler.borrow_mut().submit([response]),
            () = std::future::ready(()), if !is_idle => {}
            () = mailbox.wake.notified() => {}
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
        }
        // A callback can cause the next one, and requests must not wait for that to end.
        yield_now().await;
    }
    while !scheduler.borrow().is_idle() {
        yield_now().await;
        scheduler.borrow_mut().resume();
    }
}

/// Submits nothing while earlier events wait, so that they cannot pile up.
fn submit_root_events(scheduler: &mut Scheduler) {
    if scheduler.root_events > 0 {
        return;
    }
    let state = scheduler.vm.state();
    let (phase, callback) = match state.phase {
        Phase::Unused => (
            Phase::Finishing(Instant::now() + FINISH_TIMEOUT),
            Callback::Done,
        ),
        Phase::Finishing(end) if Instant::now() >= end => (Phase::Deleted, Callback::Delete),
        Phase::Done => (Phase::Deleted, Callback::Delete),
        _ => {
            let tick = state.is_tick_due().then_some(Job::Tick);
            let notification = state.mailbox.next_ready().map(Job::QueueReady);
            return scheduler.submit(tick.into_iter().chain(notification));
        }
    };
    state.phase = phase;
    scheduler.submit([Job::EndRoot(callback)]);
}

fn next_deadline(state: &State) -> Option<Instant> {
    let tick = state.timer.map(|timer| timer.next);
    match state.phase {
        Phase::Finishing(deadline) => Some(tick.map_or(deadline, |tick| tick.min(deadline))),
        Phase::Done => Some(Instant::now()),
        _ => tick,
    }
}

fn send_calls(state: &mut State, clusters: &dyn ClusterClient, in_flight: &mut JoinSet<Job>) {
    for call in state.calls.ready.drain(..) {
        let limits = Limits {
            timeout: call.timeout,
            body_bytes_max: state.plugin.body_bytes_max(),
        };
        let (ticket, response) = (
            call.ticket,
            clusters.send(&call.cluster, call.request, limits),
        );
        in_flight.spawn_local(async move { response_job(ticket, response.await) });
    }
}

fn response_job(ticket: Ticket, result: Result<Response, Error>) -> Job {
    let response = as_in_envoy(result).map(|response| CallResponse {
        status: response.status,
        headers: Fields::of_response(response.status, &response.headers.iter().collect()),
        body: response.body,
        trailers: Fields::of_trailers(&response.trailers.iter().collect()),
    });
    Job::CallResponse(ticket, response.map(Box::new))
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
