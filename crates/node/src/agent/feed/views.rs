//! Shares one view among all agents of a class. The first agent that asks after a change computes
//! it, and the others wait for the result.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use proxy_config::NodeClass;
use proxy_config::compiled::TargetNode;
use tokio::sync::watch;

use crate::agent::feed::catalog::Catalog;
use crate::agent::feed::view::View;
use crate::blocking;

type SharedView = tokio::sync::Mutex<Arc<View>>;

/// The views of the classes that have a subscriber.
#[derive(Default)]
pub(super) struct Views(Mutex<BTreeMap<NodeClass, Weak<SharedView>>>);

/// One agent's position in the sequence of catalogs.
pub(super) struct ViewStream {
    views: Arc<Views>,
    catalogs: watch::Receiver<Arc<Catalog>>,
    agent: TargetNode,
    /// Keeps the view of the agent's class alive.
    shared: Option<Arc<SharedView>>,
}

impl Views {
    fn of(&self, class: &NodeClass) -> Arc<SharedView> {
        let mut views = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        views.get(class).and_then(Weak::upgrade).unwrap_or_else(|| {
            views.retain(|_, view| view.strong_count() > 0);
            let view = Arc::new(SharedView::new(Arc::new(View::new(class.clone()))));
            views.insert(class.clone(), Arc::downgrade(&view));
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
            let catalog = self.catalogs.borrow_and_update().clone();
            let class = catalog.terms.class_of(&self.agent);
            let shared = self.shared.insert(self.views.of(&class));
            let mut view = Arc::clone(shared).lock_owned().await;
            if view.catalog.sequence < catalog.sequence {
                let agent = self.agent.clone();
                let advance = move || {
                    *view = Arc::new(view.advanced(catalog, &agent));
                    Arc::clone(&view)
                };
                return blocking::run(advance).await;
            }
            // The view may be of a newer catalog, under which this agent has another class.
            if view.catalog.terms.class_of(&self.agent) == class {
                return Arc::clone(&view);
            }
        }
    }
}
