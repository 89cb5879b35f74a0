//! Shares one view among all agents of a class. The first agent that asks after a change computes
//! it, and the others wait for the result.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use node_base::blocking;
use parking_lot::Mutex;
use proxy_config::NodeClass;
use proxy_config::compiled::TargetNode;
use tokio::sync::watch;

use crate::feed::catalog::Catalog;
use crate::feed::view::View;

struct SharedView {
    /// Wakes all waiting agents at once. Passing a lock along would take each of them a turn through
    /// the run queue, one after the other.
    current: watch::Sender<Arc<View>>,
    advancing: Arc<tokio::sync::Mutex<()>>,
}

/// The views of the classes that have a subscriber.
#[derive(Default)]
pub(super) struct Views(Mutex<BTreeMap<Audience, Weak<SharedView>>>);

/// The agents that share a view.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Audience {
    class: NodeClass,
    /// They run a staged version. The waiting agents, which are more, keep the view that they had.
    is_ahead: bool,
}

/// One agent's position in the sequence of catalogs.
pub(super) struct ViewStream {
    views: Arc<Views>,
    catalogs: watch::Receiver<Arc<Catalog>>,
    agent: TargetNode,
    /// Keeps the view of the agent's class alive.
    shared: Option<Arc<SharedView>>,
}

impl Views {
    fn of(&self, audience: &Audience) -> Arc<SharedView> {
        let mut views = self.0.lock();
        views
            .get(audience)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                views.retain(|_, view| view.strong_count() > 0);
                let view = Arc::new(SharedView {
                    current: watch::Sender::new(Arc::new(View::new(audience.class.clone()))),
                    advancing: Arc::default(),
                });
                views.insert(audience.clone(), Arc::downgrade(&view));
                view
            })
    }
}

impl ViewStream {
    pub(super) fn new(
        views: Arc<Views>,
        catalogs: watch::Receiver<Arc<Catalog>>,
        agent: TargetNode,
    ) -> Self {
        Self {
            views,
            catalogs,
            agent,
            shared: None,
        }
    }

    /// Waits for a catalog that [`latest`](Self::latest) has not seen. Cancel safe.
    pub(super) async fn changed(&mut self) {
        if self.catalogs.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// The agent's view of the newest catalog.
    pub(super) async fn latest(&mut self) -> Arc<View> {
        loop {
            let newest = self.catalogs.borrow_and_update().clone();
            let catalog = Arc::clone(newest.for_agent(&self.agent.node));
            let audience = Audience {
                class: catalog.terms.class_of(&self.agent),
                is_ahead: catalog.is_ahead(),
            };
            let shared = self.shared.insert(self.views.of(&audience));
            let mut current = shared.current.subscribe();
            let sequence = catalog.sequence;
            let advanced =
                async { drop(current.wait_for(|it| it.catalog.sequence >= sequence).await) };
            let permit = tokio::select! {
                biased;
                () = advanced => None,
                permit = Arc::clone(&shared.advancing).lock_owned() => Some(permit),
            };
            let view = Arc::clone(&shared.current.borrow());
            if view.catalog.sequence < sequence {
                let (agent, shared) = (self.agent.clone(), Arc::clone(shared));
                let advance = move || {
                    let view = Arc::new(view.advanced(catalog, &agent));
                    shared.current.send_replace(Arc::clone(&view));
                    drop(permit);
                    view
                };
                return blocking::run(advance).await;
            }
            // The view may be of a newer catalog, under which this agent has another class or
            // must wait for a roll-out.
            if view.catalog.terms.class_of(&self.agent) == audience.class
                && view.catalog.is_for(&self.agent.node)
            {
                return view;
            }
        }
    }
}
