//! The context of one request in an instance.

use std::cell::RefMut;
use std::rc::Rc;
use std::task::{Poll, Waker, ready};

use proxy_filters::Reply;

use super::instance::Instance;
use super::job::{Delivery, Job, Part};
use crate::abi::{Callback, Direction};
use crate::state::fields::Fields;
use crate::state::stream::{Message, Stream};

/// Dropping it runs the final callbacks of the request.
pub(super) struct HttpContext {
    instance: Rc<Instance>,
    id: u32,
}

impl HttpContext {
    pub(super) fn create(instance: Rc<Instance>, stream: Box<Stream>) -> Self {
        let id = instance.vm().state().add_stream(stream);
        instance.scheduler().submit([Job::Create(id)]);
        Self { instance, id }
    }

    pub(super) fn stream(&self) -> RefMut<'_, Stream> {
        RefMut::map(self.instance.vm(), |vm| {
            let stream = vm.state().streams.get_mut(&self.id);
            &mut **stream.expect("a stream is removed only when its context is dropped")
        })
    }

    /// Shows the plugin a part of a message, which it may pause.
    pub(super) fn deliver(&self, direction: Direction, part: Part, is_last: bool) {
        if !self.stream().is_interrupted() {
            let delivery = Delivery {
                direction,
                part,
                is_last,
            };
            (self.instance.scheduler()).submit([Job::Deliver(self.id, delivery)]);
        }
    }

    /// Ready when no callback is pending for the request, and the message meets `condition` or has
    /// been interrupted.
    pub(super) fn poll_until(
        &self,
        direction: Direction,
        waker: &Waker,
        condition: fn(&Message) -> bool,
    ) -> Poll<()> {
        let mut stream = self.stream();
        if !stream.is_in_callback()
            && (stream.is_interrupted() || condition(stream.message(direction)))
        {
            return Poll::Ready(());
        }
        stream.message(direction).waker = Some(waker.clone());
        Poll::Pending
    }

    /// Like [`Self::poll_until`], but takes the reply that ends the message, if there is one.
    pub(super) fn poll(
        &self,
        direction: Direction,
        waker: &Waker,
        condition: fn(&Message) -> bool,
    ) -> Poll<Result<(), Box<Reply>>> {
        ready!(self.poll_until(direction, waker, condition));
        let mut stream = self.stream();
        let Some(reply) = stream.reply.take() else {
            return Poll::Ready(Ok(()));
        };
        // For `proxy_on_log`, if the reply does not pass through the plugin.
        stream.response.headers = Some(Fields::of_response(reply.status, &reply.headers));
        Poll::Ready(Err(reply))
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
        self.stream().has_ended = true;
        // Envoy's order.
        let callbacks = [Callback::Log, Callback::Done, Callback::Delete];
        (self.instance.scheduler()).submit(callbacks.map(|callback| Job::End(self.id, callback)));
    }
}
