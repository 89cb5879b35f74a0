//! The shared queues of a plugin.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::abi::Status;

const QUEUES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 1024;
/// The limit for the items in all queues of a plugin.
const BYTES_MAX: usize = 16 << 20;
/// What an item takes beyond its content.
const ITEM_OVERHEAD_BYTES: usize = 64;
/// Enough for one notification per item in full queues.
const NOTIFICATIONS_MAX: usize = BYTES_MAX / ITEM_OVERHEAD_BYTES;

/// Wakes the background task of one instance, from any thread.
#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    pub(crate) wake: Notify,
    /// A queue id for each item that the instance has not been notified of.
    ready: Mutex<VecDeque<u32>>,
}

impl Mailbox {
    /// The next queue to notify the instance of. Wakes the task again if there are more.
    pub(crate) fn next_ready(&self) -> Option<u32> {
        let mut ready = self.ready();
        let queue = ready.pop_front();
        if !ready.is_empty() {
            self.wake.notify_one();
        }
        queue
    }

    fn post(&self, queue: u32) {
        let mut ready = self.ready();
        if ready.len() < NOTIFICATIONS_MAX {
            ready.push_back(queue);
        }
        self.wake.notify_one();
    }

    fn ready(&self) -> MutexGuard<'_, VecDeque<u32>> {
        self.ready.lock()
    }
}

#[derive(Debug, Default)]
struct Queue {
    name: Box<[u8]>,
    items: VecDeque<Box<[u8]>>,
    /// As in Envoy, only the instance that registered last is notified.
    consumers: Vec<Weak<Mailbox>>,
}

/// A queue's id is its index plus 1.
#[derive(Debug, Default)]
pub(crate) struct Queues {
    queues: Vec<Queue>,
    bytes: usize,
}

impl Queues {
    /// Creates the queue if it is new, and directs its notifications to `mailbox`.
    pub(crate) fn register(&mut self, name: &[u8], mailbox: &Arc<Mailbox>) -> Result<u32, Status> {
        if self.resolve(name).is_none() {
            if self.queues.len() == QUEUES_MAX || name.len() > NAME_BYTES_MAX {
                return Err(Status::InternalFailure);
            }
            self.queues.push(Queue {
                name: name.into(),
                ..Queue::default()
            });
        }
        let id = self.resolve(name).ok_or(Status::NotFound)?;
        let (consumers, new) = (&mut self.queue(id)?.consumers, Arc::downgrade(mailbox));
        consumers.retain(|consumer| consumer.strong_count() > 0 && !consumer.ptr_eq(&new));
        consumers.push(new);
        Ok(id)
    }

    pub(crate) fn resolve(&self, name: &[u8]) -> Option<u32> {
        let index = self.queues.iter().position(|queue| *queue.name == *name)?;
        Some(index as u32 + 1)
    }

    pub(crate) fn enqueue(&mut self, id: u32, item: &[u8]) -> Result<(), Status> {
        let bytes = self.bytes + item.len() + ITEM_OVERHEAD_BYTES;
        let queue = self.queue(id)?;
        if bytes > BYTES_MAX {
            return Err(Status::InternalFailure);
        }
        queue.items.push_back(item.into());
        if let Some(consumer) = queue.consumers.iter().rev().find_map(Weak::upgrade) {
            consumer.post(id);
        }
        self.bytes = bytes;
        Ok(())
    }

    pub(crate) fn dequeue(&mut self, id: u32) -> Result<Box<[u8]>, Status> {
        let item = self.queue(id)?.items.pop_front().ok_or(Status::Empty)?;
        self.bytes -= item.len() + ITEM_OVERHEAD_BYTES;
        Ok(item)
    }

    fn queue(&mut self, id: u32) -> Result<&mut Queue, Status> {
        let index = id.wrapping_sub(1) as usize;
        self.queues.get_mut(index).ok_or(Status::NotFound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_live_consumer_is_notified() {
        let (mut queues, first, second) = (Queues::default(), Arc::default(), Arc::default());
        let id = queues.register(b"jobs", &first).unwrap();
        assert_eq!(queues.register(b"jobs", &second), Ok(id));
        queues.enqueue(id, b"a").unwrap();
        assert_eq!((first.next_ready(), second.next_ready()), (None, Some(id)));
        drop(second);
        queues.enqueue(id, b"b").unwrap();
        assert_eq!(first.next_ready(), Some(id));
        assert_eq!(*queues.dequeue(id).unwrap(), *b"a");
    }

    #[test]
    fn full_queues_refuse_items_until_one_is_taken() {
        let mut queues = Queues::default();
        let id = queues.register(b"jobs", &Arc::default()).unwrap();
        let item = vec![0; BYTES_MAX / 2];
        queues.enqueue(id, &item).unwrap();
        assert_eq!(queues.enqueue(id, &item), Err(Status::InternalFailure));
        queues.dequeue(id).unwrap();
        assert_eq!(queues.dequeue(id), Err(Status::Empty));
        assert_eq!(queues.enqueue(id, &item), Ok(()));
        assert_eq!(queues.enqueue(0, b""), Err(Status::NotFound));
    }
}
