//! Groups a worker's socket calls (decision 0013).
//!
//! Each turn reads the sockets that are ready, lets their tasks run, and then writes the messages that
//! those have finished. The kernel's code and the proxy's then each stay in the CPU's caches for longer.
//! On a thread without [`run_batches`], each task makes its own calls.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::ops::Deref;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Poll, Wake, Waker};

use slab::Slab;
use tokio::task::coop::unconstrained;

use super::socket::Socket;
use crate::net::turn::Turn;

/// The first task of a turn has its output written only after the last has run.
const READS_PER_TURN: usize = 32;
/// HTTP/1 clients are read last, so that responses precede new requests. A turn reads this many anyway.
const CLIENT_READS_MIN: usize = 8;

thread_local! {
    static BATCHES: RefCell<Batches> = RefCell::default();
}

#[derive(Default)]
struct Batches {
    is_enabled: bool,
    members: Slab<Weak<Member>>,
    /// Indexed by [`Member::is_client`].
    readable: [VecDeque<Weak<Member>>; 2],
    writable: Vec<Weak<Member>>,
    /// Several tasks run in this turn, so it is worth collecting their writes.
    collects_writes: bool,
    /// The task of [`run_batches`], while it has nothing to do.
    idle_task: Option<Waker>,
}

/// A socket that takes part in its thread's batches.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) socket: Socket,
    /// It is an HTTP/1 client.
    pub(super) is_client: Cell<bool>,
    registration: Option<Registration>,
}

#[derive(Debug)]
struct Registration {
    key: usize,
    on_input: Waker,
}

impl Member {
    pub(super) fn new(socket: Socket) -> Rc<Self> {
        Rc::new_cyclic(|member| {
            let key = BATCHES
                .with_borrow_mut(|it| it.is_enabled.then(|| it.members.insert(member.clone())));
            let registration = key.map(|key| Registration {
                key,
                on_input: Arc::new(OnInput(key)).into(),
            });
            Self {
                socket,
                is_client: Cell::new(false),
                registration,
            }
        })
    }

    /// The waker that has the next batch fill the inbox. `None` on a thread without batches.
    pub(super) fn on_input(&self) -> Option<&Waker> {
        Some(&self.registration.as_ref()?.on_input)
    }

    /// Has the outbox emptied at the end of this turn, unless it returns false.
    #[inline(always)]
    pub(super) fn schedule_write(self: &Rc<Self>) -> bool {
        BATCHES.with_borrow_mut(|batches| {
            if batches.collects_writes {
                batches.writable.push(Rc::downgrade(self));
            }
            batches.collects_writes
        })
    }
}

impl Deref for Member {
    type Target = Socket;

    fn deref(&self) -> &Socket {
        &self.socket
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // This fails only while the thread ends.
        let _ = BATCHES.try_with(|batches| batches.borrow_mut().members.remove(self.key));
    }
}

/// The poller runs on the socket's own thread. If the key has been reused, one read is tried in vain.
struct OnInput(usize);

impl Wake for OnInput {
    fn wake(self: Arc<Self>) {
        let _ = BATCHES
            .try_with(|batches| {
                let batches = &mut *batches.borrow_mut();
                let member = batches.members.get(self.0)?;
                let socket = member.upgrade()?;
                socket.is_readable.set(true);
                batches.readable[usize::from(socket.is_client.get())].push_back(member.clone());
                batches.idle_task.take()
            })
            .map(|task| task.map(Waker::wake));
    }
}

/// Runs this thread's batches forever. `on_turn` gets the number of tasks that have input.
pub(crate) async fn run_batches(on_turn: impl Fn(usize)) {
    BATCHES.with_borrow_mut(|batches| batches.is_enabled = true);
    let (mut writes, mut turn) = (Vec::new(), None);
    let running = poll_fn(|cx| {
        drop(turn.take());
        BATCHES.with_borrow_mut(|batches| std::mem::swap(&mut batches.writable, &mut writes));
        for member in writes.drain(..).filter_map(|member| member.upgrade()) {
            member.empty_outbox();
        }
        let others = fill_inboxes(false, READS_PER_TURN);
        let count = others + fill_inboxes(true, CLIENT_READS_MIN.max(READS_PER_TURN - others));
        let is_idle = count == 0;
        BATCHES.with_borrow_mut(|batches| {
            batches.collects_writes = count > 1;
            batches.idle_task = is_idle.then(|| cx.waker().clone());
        });
        on_turn(count);
        if !is_idle {
            turn = Some(Turn::start());
            // This puts the task behind those that it has woken.
            cx.waker().wake_by_ref();
        }
        Poll::<()>::Pending
    });
    // A turn has its own limit.
    unconstrained(running).await;
}

/// Reads ready sockets until it has woken `max` tasks, and returns their number.
fn fill_inboxes(of_clients: bool, max: usize) -> usize {
    let mut count = 0;
    while count < max
        && let Some(member) =
            BATCHES.with_borrow_mut(|it| it.readable[usize::from(of_clients)].pop_front())
    {
        if let Some(member) = member.upgrade()
            && let Some(waker) = member.on_input()
        {
            count += usize::from(member.fill_inbox(waker));
        }
    }
    count
}
