//! The cluster manager's state for one cluster, from which it builds the endpoint set.

use std::sync::Arc;

use mesh_health::{Health, HealthView};
use proxy_balance::Availability;
use proxy_config::compiled::Cluster;
use tokio::time::Instant;

use super::BuildGroups;
use super::hold::Hold;
use super::queue::Priority;
use crate::cluster::endpoint_set::{EndpointSet, eligible_since};
use crate::cluster::outlier::counters::ManagerWaker;
use crate::cluster::outlier::detector::OutlierDetector;
use crate::cluster::outlier::ejections::Ejections;
use crate::cluster::reachability::{Addresses, Reachability};
use crate::cluster::shared::ClusterShared;

/// The manager's state for one cluster.
pub(super) struct ManagedCluster {
    /// The cluster as configured.
    pub(super) configured: Arc<Cluster>,
    /// The cluster with its discovered endpoints.
    pub(super) cluster: Arc<Cluster>,
    pub(super) shared: Arc<ClusterShared>,
    /// Present if outlier detection is enabled.
    pub(super) detector: Option<OutlierDetector>,
    pub(super) hold: Hold,
    /// The indices of the endpoints that this node cannot reach, ascending.
    pub(super) unreachable: Vec<usize>,
}

impl ManagedCluster {
    /// Updates the outlier detector for the current endpoints. Those that remain keep their state.
    pub(super) fn update_detector(&mut self, waker: &Arc<ManagerWaker>) {
        let before = self.detector.take();
        let had_detector = before.is_some();
        let workers = self.shared.workers.len();
        let now = Instant::now().into_std();
        self.detector = OutlierDetector::new(&self.cluster, before, workers, waker, now);
        match &self.detector {
            Some(detector) => detector.publish(&self.cluster, &self.shared.ejections),
            None if had_detector => drop(self.shared.ejections.replace(Ejections::default())),
            None => {}
        }
    }

    /// Finds the endpoints at these addresses, and has them dialled further. Returns whether they are
    /// others than before.
    pub(super) fn update_unreachable(&mut self, addresses: &Addresses) -> bool {
        let before = std::mem::take(&mut self.unreachable);
        let (dialer, endpoints) = (&self.shared.dialer, self.cluster.endpoints.iter());
        for (index, endpoint) in endpoints.enumerate().take_while(|_| !addresses.is_empty()) {
            if Reachability::address_of(endpoint)
                .is_some_and(|address| addresses.contains(&address))
                && let Some(address) = dialer.remote_address(endpoint)
            {
                dialer.reachability().note_used(address);
                self.unreachable.push(index);
            }
        }
        self.unreachable != before
    }

    pub(super) fn priority(&self) -> Priority {
        if self.cluster.balance.is_hashing() {
            Priority::HashTable
        } else {
            Priority::Cheap
        }
    }

    /// A Service's cluster has no probe, because each instance's own node runs that.
    pub(super) fn is_health_checked(&self) -> bool {
        self.cluster.probe.is_some() || self.cluster.service.is_some()
    }

    fn fitness(&self, health: &HealthView) -> Availability {
        let ejected = |address| {
            let detector = self.detector.as_ref();
            detector.is_some_and(|detector| detector.is_ejected(address))
        };
        // Ignore the verdicts of a health check that has been removed: nothing would update them.
        let availability = match self.is_health_checked() {
            true => Availability::new(&self.cluster, health, ejected),
            false => Availability::new(&self.cluster, &HealthView::default(), ejected),
        };
        self.hold.apply(
            &self.cluster,
            availability.with_unreachable(&self.unreachable),
        )
    }

    /// Ends the ejection of endpoints that health checks saw go from unhealthy to healthy.
    pub(super) fn release_recovered(&mut self, before: &HealthView, after: &HealthView) {
        let Some(detector) = &mut self.detector else {
            return;
        };
        let mut released = false;
        for endpoint in &*self.cluster.endpoints {
            let (key, address) = (&self.cluster.key, endpoint.address);
            let was_unhealthy = before.health(key, address) == Health::Unhealthy;
            if was_unhealthy && after.health(key, address) == Health::Healthy {
                released |= detector.release(address);
            }
        }
        if released {
            detector.publish(&self.cluster, &self.shared.ejections);
        }
    }

    /// Whether the published endpoint set was built from the current cluster.
    pub(super) fn is_published(&self, is_sample: bool) -> bool {
        let newest = self.shared.endpoint_set.newest();
        newest
            .is_some_and(|it| Arc::ptr_eq(&it.cluster, &self.cluster) && it.is_sample == is_sample)
    }

    /// Whether the published endpoint set matches the current health and ejections.
    pub(super) fn is_up_to_date(&self, health: &HealthView) -> bool {
        let newest = self.shared.endpoint_set.newest();
        newest.is_some_and(|endpoint_set| endpoint_set.groups.is_current(&self.fitness(health)))
    }

    pub(super) fn build_endpoint_set(
        &self,
        build_groups: &BuildGroups,
        health: &HealthView,
        zone: Option<&str>,
        is_sample: bool,
    ) -> EndpointSet {
        let fitness = self.fitness(health);
        // Requests avoid these endpoints, so no failed connect would report them.
        for (index, endpoint) in self.cluster.endpoints.iter().enumerate() {
            if !fitness.is_available(index) || fitness.is_unreachable(index) {
                self.shared.dialer.report_failed_name(endpoint);
            }
        }
        let groups = build_groups(&self.cluster, &fitness, zone);
        let before = self.shared.endpoint_set.newest();
        let now = Instant::now().into_std();
        let since = eligible_since(&self.cluster, &groups, before.as_deref(), now);
        EndpointSet {
            configured: self.configured.clone(),
            cluster: self.cluster.clone(),
            groups,
            eligible_since: since,
            is_sample,
            outlier_counters: self
                .detector
                .as_ref()
                .map(OutlierDetector::counters)
                .unwrap_or_default(),
        }
    }
}
