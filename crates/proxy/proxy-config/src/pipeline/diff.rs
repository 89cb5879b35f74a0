//! Which listener sockets a config change keeps, opens and closes.

use crate::kind::listener::Listener;
use crate::pipeline::compile::CompiledConfig;
use crate::value::name::ResourceName;

/// The listeners affected by a config change, each list ordered by name.
///
/// A listener whose address and protocol stay the same keeps its socket and its connections. One
/// that moves appears in both `open` and `close`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ListenerDiff {
    /// Bound before and after at the same address.
    pub keep: Vec<ResourceName>,
    /// To be bound.
    pub open: Vec<ResourceName>,
    /// To be drained and closed.
    pub close: Vec<ResourceName>,
}

/// Compares the listeners of `old` and `new`.
pub fn diff(old: &CompiledConfig, new: &CompiledConfig) -> ListenerDiff {
    let mut diff = ListenerDiff::default();
    for (name, listener) in &new.listeners {
        match old.listeners.get(name) {
            Some(before) if is_same_socket(before, listener) => diff.keep.push(name.clone()),
            _ => diff.open.push(name.clone()),
        }
    }
    for (name, listener) in &old.listeners {
        if !new
            .listeners
            .get(name)
            .is_some_and(|after| is_same_socket(listener, after))
        {
            diff.close.push(name.clone());
        }
    }
    diff
}

fn is_same_socket(a: &Listener, b: &Listener) -> bool {
    let protocol = |listener: &Listener| std::mem::discriminant(&listener.protocol);
    protocol(a) == protocol(b) && a.bind == b.bind
}
