//! Separate budgets for the workloads whose calls one connection relays.
//!
//! A tenant waits and is evicted like a connection of its own, but eviction resets only its streams.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use super::{CONNECTION, ConnectionBudget, Owner};
use crate::service::{Answering, Call, Handler};

/// Handles `call` within the budget of the tenant `name` of its connection.
pub fn handle_as_tenant(name: &str, handler: &dyn Handler, call: Call) -> Answering {
    let Ok(budget) = CONNECTION.try_with(|it| it.tenant(name)) else {
        return handler.handle(call);
    };
    let responding = budget.polling(|| handler.handle(call));
    Box::pin(async move {
        let mut response = CONNECTION.scope(budget.clone(), responding).await;
        response.extensions_mut().insert(budget);
        response
    })
}

impl ConnectionBudget {
    fn tenant(&self, name: &str) -> Self {
        let mut tenants = self.0.tenants.lock();
        let known = tenants.get(name).and_then(Weak::upgrade);
        if let Some(state) = known.filter(|it| !it.is_evicted.load(Ordering::Relaxed)) {
            return Self(state);
        }
        tenants.retain(|_, it| it.strong_count() > 0);
        let tenant = Self::register(&self.0.port, Owner::Tenant(name.to_owned()));
        tenants.insert(name.to_owned(), Arc::downgrade(&tenant.0));
        tenant
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::memory::budget::reservation::reserve;

    #[test]
    fn a_tenant_blocks_and_loses_only_its_own_responses() {
        let node = ConnectionBudget::new(&Arc::default());
        let take_all = |it: &ConnectionBudget| it.polling(|| reserve(usize::MAX).now_or_never());
        let stalled = node.tenant("a");
        let _unread = take_all(&stalled).unwrap();
        assert!(take_all(&node.tenant("a")).is_none());
        assert!(take_all(&node.tenant("b")).is_some() && take_all(&node).is_some());
        stalled.0.evict();
        let budgets = [&stalled, &stalled, &node, &node.tenant("a")];
        assert_eq!(
            budgets.map(|it| it.evicted().now_or_never().is_some()),
            [true, true, false, false]
        );
    }
}
