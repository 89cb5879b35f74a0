//! The queue for hashing passwords, in which a client that sends many delays mainly itself.
//!
//! Users take turns, and so do addresses: the next permit goes to the client whose user and address
//! were served least recently. So 600 machines of one user, or one machine that tries 600 names,
//! get one turn between those of the other clients.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, Hash, RandomState};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The client of a login.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Client {
    /// A hash of the name, which can have any size.
    user: u64,
    address: Option<IpAddr>,
}

/// The queue is full, and this client has the most in it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Full;

/// The right to hash one password.
#[derive(Debug)]
pub(super) struct Permit(Option<Queue>);

/// Clones share the queue.
#[derive(Debug, Clone)]
pub(super) struct Queue(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    free_permits: usize,
    free_slots: usize,
    names: RandomState,
    /// Each group in order of arrival. None is empty.
    groups: HashMap<Client, VecDeque<Waiter>>,
    users: Shares<u64>,
    addresses: Shares<Option<IpAddr>>,
    /// Counts arrivals and turns.
    clock: u64,
}

type Waiter = oneshot::Sender<Permit>;

/// The users, or the addresses, that have a login in the queue.
#[derive(Debug, Default)]
struct Shares<K>(HashMap<K, Share>);

#[derive(Debug)]
struct Share {
    waiting: usize,
    /// The clock at its last turn, or else at its arrival.
    since: u64,
}

impl Queue {
    pub(super) fn new(permits: usize, slots: usize) -> Self {
        Self(Arc::new(Mutex::new(State {
            free_permits: permits,
            free_slots: slots,
            names: RandomState::new(),
            groups: HashMap::new(),
            users: Shares::default(),
            addresses: Shares::default(),
            clock: 0,
        })))
    }

    pub(super) fn client(&self, user: &str, address: Option<IpAddr>) -> Client {
        let user = self.0.lock().names.hash_one(user);
        Client { user, address }
    }

    /// Joins the queue at once, and returns the wait for a permit.
    pub(super) fn join(
        &self,
        client: Client,
    ) -> impl Future<Output = Result<Permit, Full>> + use<> {
        let (sender, permit) = oneshot::channel();
        let mut state = self.0.lock();
        if let Some(free) = state.free_permits.checked_sub(1) {
            state.free_permits = free;
            drop(state);
            drop(sender.send(Permit(Some(self.clone()))));
        } else {
            state.push(client, sender);
        }
        async { permit.await.map_err(|_| Full) }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some(queue) = self.0.take() else { return };
        let mut state = queue.0.lock();
        while let Some(waiter) = state.pop_next() {
            match waiter.send(Self(Some(queue.clone()))) {
                Ok(()) => return,
                Err(mut unused) => {
                    unused.0 = None;
                    state.remove_cancelled();
                }
            }
        }
        state.free_permits += 1;
    }
}

impl State {
    /// In a full queue, the newest login of the heaviest client is refused, which may be this one.
    fn push(&mut self, client: Client, waiter: Waiter) {
        self.clock += 1;
        self.groups.entry(client).or_default().push_back(waiter);
        self.users.add(client.user, self.clock);
        self.addresses.add(client.address, self.clock);
        let weight = |it: &&Client| self.shares(it).map(|it| it.waiting).iter().sum::<usize>();
        if let Some(free) = self.free_slots.checked_sub(1) {
            self.free_slots = free;
        } else if let Some(heaviest) = self.groups.keys().max_by_key(weight) {
            self.remove(*heaviest, VecDeque::pop_back, None);
        }
    }

    fn pop_next(&mut self) -> Option<Waiter> {
        let rank = |client: &&Client| {
            let [user, address] = self.shares(client).map(|it| it.since);
            (user.max(address), user.min(address))
        };
        let next = *self.groups.keys().min_by_key(rank)?;
        self.free_slots += 1;
        self.clock += 1;
        self.remove(next, VecDeque::pop_front, Some(self.clock))
    }

    /// In one pass, because each turn compares all groups, and thousands of logins time out together.
    fn remove_cancelled(&mut self) {
        self.groups.retain(|client, group| {
            let before = group.len();
            group.retain(|waiter| !waiter.is_closed());
            for _ in group.len()..before {
                self.users.remove(&client.user, None);
                self.addresses.remove(&client.address, None);
                self.free_slots += 1;
            }
            !group.is_empty()
        });
    }

    fn shares(&self, client: &Client) -> [&Share; 2] {
        [
            &self.users.0[&client.user],
            &self.addresses.0[&client.address],
        ]
    }

    fn remove(
        &mut self,
        client: Client,
        pop: fn(&mut VecDeque<Waiter>) -> Option<Waiter>,
        turn: Option<u64>,
    ) -> Option<Waiter> {
        let group = self.groups.get_mut(&client)?;
        let waiter = pop(group);
        if group.is_empty() {
            self.groups.remove(&client);
        }
        self.users.remove(&client.user, turn);
        self.addresses.remove(&client.address, turn);
        waiter
    }
}

impl<K: Eq + Hash> Shares<K> {
    fn add(&mut self, key: K, since: u64) {
        let share = self.0.entry(key).or_insert(Share { waiting: 0, since });
        share.waiting += 1;
    }

    fn remove(&mut self, key: &K, turn: Option<u64>) {
        match self.0.get_mut(key) {
            Some(share) if share.waiting > 1 => {
                share.waiting -= 1;
                share.since = turn.unwrap_or(share.since);
            }
            _ => drop(self.0.remove(key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use proptest::prelude::*;

    use super::*;

    fn client(queue: &Queue, user: u8, address: u8) -> Client {
        queue.client(&user.to_string(), Some([10, 0, 0, address].into()))
    }

    /// Grants one permit at a time, and returns the labels in the order in which they get it.
    fn order<L>(
        mut running: Permit,
        waiting: Vec<(L, impl Future<Output = Result<Permit, Full>>)>,
    ) -> Vec<L> {
        let mut waiting = Vec::from_iter(waiting.into_iter().map(|(l, it)| (l, Box::pin(it))));
        let mut served = Vec::new();
        loop {
            drop(running);
            let mut next = None;
            for (label, mut wait) in std::mem::take(&mut waiting) {
                match (&mut wait).now_or_never() {
                    Some(Ok(permit)) => assert!(next.replace((label, permit)).is_none()),
                    Some(Err(Full)) => {}
                    None => waiting.push((label, wait)),
                }
            }
            let Some((label, permit)) = next else {
                return served;
            };
            served.push(label);
            running = permit;
        }
    }

    proptest! {
        /// The flood has one user and any addresses, or the reverse.
        #[test]
        fn a_flood_gets_every_other_turn_and_displaces_no_other_client(
            has_one_user: bool,
            others in prop::collection::vec(1..100_u8, 1..60),
            logins in 1..6_usize,
        ) {
            let queue = Queue::new(1, 32);
            let of = |common, other| {
                let (user, address) = if has_one_user { (common, other) } else { (other, common) };
                queue.join(client(&queue, user, address))
            };
            let running = of(1, 1).now_or_never().unwrap().unwrap();
            let flood = || others.iter().map(|it| (false, of(1, *it)));
            let wanted = (0..logins).map(|_| (true, of(0, 0)));
            let served = order(running, flood().chain(wanted).chain(flood()).collect());
            let early = served.iter().take(2 * logins).filter(|it| **it);
            prop_assert_eq!(early.count(), logins);
        }
    }

    #[test]
    fn a_client_that_shares_the_user_or_the_address_of_a_flood_gets_the_second_turn() {
        for (user, address) in [(1, 2), (2, 1)] {
            let queue = Queue::new(1, 32);
            let flood = || (false, queue.join(client(&queue, 1, 1)));
            let running = flood().1.now_or_never().unwrap().unwrap();
            let mut waiting = Vec::from_iter(std::iter::repeat_with(flood).take(40));
            waiting.push((true, queue.join(client(&queue, user, address))));
            assert!(order(running, waiting)[1]);
        }
    }

    #[test]
    fn one_client_is_served_in_order_and_refused_at_the_limit() {
        let queue = Queue::new(1, 4);
        let [first, cancelled, second, also_cancelled, third, excess] =
            [(); 6].map(|()| queue.join(client(&queue, 1, 1)));
        assert_eq!(excess.now_or_never().unwrap().unwrap_err(), Full);
        drop((cancelled, also_cancelled));
        let mut third = Box::pin(third);
        drop(first.now_or_never().unwrap().unwrap());
        let permit = second.now_or_never().unwrap().unwrap();
        assert_eq!(queue.0.lock().free_slots, 3);
        assert!((&mut third).now_or_never().is_none());
        drop(permit);
        // A permit that was sent, but never received, is passed on too.
        drop(third);
        let state = queue.0.lock();
        assert_eq!((state.free_permits, state.free_slots), (1, 4));
        assert!(
            state.groups.is_empty() && state.users.0.is_empty() && state.addresses.0.is_empty()
        );
    }
}
