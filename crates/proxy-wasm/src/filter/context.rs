//! The context of one request in an instance.

use std::cell::RefMut;
use std::rc::Rc;
use std::task::{Poll, Waker};

use proxy_filters::Reply;

use super::instance::Instance;
use crate::abi::{Callback, Direction, ROOT_CONTEXT};
use crate::state::fields::Fields;
use crate::state::stream::Stream;

const CONTINUE: u32 = 0;
/// A second way to continue headers, in the C++ and AssemblyScript SDKs.
const CONTINUE_HEADERS: u32 = 2;

/// Dropping it runs the final callbacks of the request.
pub(super) struct HttpContext {
    instance: Rc<Instance>,
    id: u32,
    /// Whether the plugin knows the id. SDKs abort on one that they do not know.
    is_created: bool,
}

impl HttpContext {
    pub(super) fn create(instance: Rc<Instance>, stream: Box<Stream>) -> Self {
        let mut vm = instance.vm();
        let id = vm.state().add_stream(stream);
        let created = vm.call(Callback::ContextCreate, [id, ROOT_CONTEXT, 0, 0, 0]);
        if let Err(failure) = created {
            vm.fail_request(id, failure.name());
        }
        drop(vm);
        Self {
            instance,
            id,
            is_created: created.is_ok(),
        }
    }

    pub(super) fn stream(&self) -> RefMut<'_, Stream> {
        RefMut::map(self.instance.vm(), |vm| {
            let stream = vm.state().streams.get_mut(&self.id);
            &mut **stream.expect("a stream is removed only when its context is dropped")
        })
    }

    /// Shows the plugin a part of a message, which it may pause. `size` is a count of fields or of
    /// bytes.
    pub(super) fn call(&self, direction: Direction, callback: Callback, size: u32, is_last: bool) {
        {
            let mut stream = self.stream();
            if stream.failure.is_some() || stream.reply.is_some() {
                return;
            }
            // Set first, because the plugin may resume the message before it returns.
            stream.message(direction).is_paused = true;
        }
        let result = (self.instance.vm()).call(callback, [self.id, size, is_last.into(), 0, 0]);
        let is_head = matches!(
            callback,
            Callback::RequestHeaders | Callback::ResponseHeaders
        );
        match result {
            Ok(action) if action == CONTINUE || (is_head && action == CONTINUE_HEADERS) => {
                self.stream().message(direction).is_paused = false;
            }
            Ok(_) => {}
            Err(failure) => self.instance.vm().fail_request(self.id, failure.name()),
        }
    }

    /// Whether the message may continue, or the reply that ends it. `waker` is woken when that
    /// may have changed.
    pub(super) fn poll(
        &self,
        direction: Direction,
        waker: Option<&Waker>,
    ) -> Poll<Result<(), Box<Reply>>> {
        let mut stream = self.stream();
        if let Some(reply) = stream.reply.take() {
            // For `proxy_on_log`, if the reply does not pass through the plugin.
            stream.response.headers = Some(Fields::of_response(reply.status, &reply.headers));
            return Poll::Ready(Err(reply));
        }
        if stream.failure.is_some() || !stream.message(direction).is_paused {
            return Poll::Ready(Ok(()));
        }
        stream.message(direction).waker = waker.cloned();
        Poll::Pending
    }

    /// Fails the request because of something that the plugin did to it.
    pub(super) fn fail(&self, reason: &'static str, message: &str) {
        let mut vm = self.instance.vm();
        vm.log_error(message);
        let state = vm.state();
        if let Some(stream) = state.streams.get_mut(&self.id) {
            stream.fail(reason, state.plugin.settings.fail_open);
        }
    }
}

impl Drop for HttpContext {
    fn drop(&mut self) {
        let mut vm = self.instance.vm();
        if self.is_created {
            // Envoy's order. The response has been sent, so a failure no longer affects it.
            for callback in [Callback::Log, Callback::Done, Callback::Delete] {
                let _ = vm.call(callback, [self.id, 0, 0, 0, 0]);
            }
        }
        let Some(stream) = vm.state().streams.remove(&self.id) else {
            return;
        };
        if stream.failure.is_none() {
            vm.failed_requests = 0;
        }
        let plugin = &vm.state().plugin;
        let result = match stream.failure {
            Some(_) if plugin.settings.fail_open => "failed_open",
            Some(_) => "failed",
            None if stream.has_replied => "replied",
            None => "continued",
        };
        plugin.metrics.results.count(self.instance.worker, result);
    }
}
