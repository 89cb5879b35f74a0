//! Network faults: partitions, blocked ports, and packet loss, duplication and delay. Clients are
//! never partitioned from the nodes.

use super::names;
use crate::cluster::Cluster;
use crate::nemesis::schedule::{PacketFaults, Partition, Paths, PortBlock, Target};
use crate::network::Link;

/// The nodes that a partition singles out, if any.
pub(super) fn target(cut: Partition) -> Option<Target> {
    match cut {
        Partition::Isolate(target)
        | Partition::DropOutbound(target)
        | Partition::DropInbound(target) => Some(target),
        Partition::Halves(_) | Partition::Ring(_) => None,
    }
}

/// Cuts the links of a partition, and returns its description.
pub(super) fn partition(cut: Partition, targets: &[usize], cluster: &Cluster) -> String {
    let count = cluster.nodes.len();
    cluster.network.change(|from, to, link| {
        let among_nodes = from < count && to < count && from != to;
        link.cut |= among_nodes && is_cut(cut, targets, count, from, to);
    });
    match cut {
        Partition::Isolate(_) => format!("isolate {}", names(targets, cluster)),
        Partition::DropOutbound(_) => format!("drop packets from {}", names(targets, cluster)),
        Partition::DropInbound(_) => format!("drop packets to {}", names(targets, cluster)),
        Partition::Halves(first) => format!("halves, starting at {}", names(&[first], cluster)),
        Partition::Ring(first) => format!("ring, starting at {}", names(&[first], cluster)),
    }
}

/// Whether a partition separates any two running nodes.
pub(super) fn separates_running(cut: Partition, targets: &[usize], runs: &[bool]) -> bool {
    let running = || (0..runs.len()).filter(|&index| runs[index]);
    running().any(|from| running().any(|to| is_cut(cut, targets, runs.len(), from, to)))
}

/// Whether a partition cuts the link from one node to another.
fn is_cut(cut: Partition, targets: &[usize], count: usize, from: usize, to: usize) -> bool {
    let (is_sender, is_receiver) = (targets.contains(&from), targets.contains(&to));
    // A node's position, counted from `first`.
    let position = |first: usize, node: usize| (node + count - first) % count;
    match cut {
        Partition::Isolate(_) => is_sender != is_receiver,
        Partition::DropOutbound(_) => is_sender && !is_receiver,
        Partition::DropInbound(_) => is_receiver && !is_sender,
        Partition::Halves(first) => {
            let smaller = |node| position(first, node) < count / 2;
            smaller(from) != smaller(to)
        }
        Partition::Ring(first) => {
            let apart = position(first, from).abs_diff(position(first, to));
            let closes_it = count > 3 && apart == count - 1;
            apart > 1 && !closes_it
        }
    }
}

/// Restores all cut links.
pub(super) fn heal_partition(cluster: &Cluster) {
    cluster.network.change(|_, _, link| link.cut = false);
}

/// Blocks one port on some paths of `node`, and returns the description.
pub(super) fn block_port(block: PortBlock, node: usize, cluster: &Cluster) -> String {
    let (count, port) = (cluster.nodes.len(), block.port);
    let others = Vec::from_iter((0..count).filter(|other| *other != node));
    let (sources, destinations) = match block.paths {
        Paths::Inbound => (others, vec![node]),
        Paths::Outbound => (vec![node], others),
        Paths::ToNext => (vec![node], vec![(node + 1) % count]),
        Paths::AmongOthers => (others.clone(), others),
    };
    cluster.network.change(|from, to, link| {
        if from != to && sources.contains(&from) && destinations.contains(&to) {
            link.blocked_port = Some(port);
        }
    });
    let (from, to) = (names(&sources, cluster), names(&destinations, cluster));
    format!("block port {port} from {from} to {to}")
}

/// Applies packet faults to all links, and returns their description.
pub(super) fn degrade(packet_faults: PacketFaults, cluster: &Cluster) -> String {
    let PacketFaults {
        loss,
        duplication: twice,
        delay,
        jitter,
    } = packet_faults;
    cluster.network.change(|_, _, link| {
        *link = Link {
            loss,
            duplication: twice,
            delay,
            jitter,
            ..*link
        };
    });
    format!(
        "network: {:.0} % lost, {:.0} % duplicated, {} to {} ms delay",
        loss * 100.0,
        twice * 100.0,
        delay.as_millis(),
        (delay + jitter).as_millis()
    )
}

/// Removes the packet faults from all links.
pub(super) fn restore(cluster: &Cluster) {
    cluster.network.change(|_, _, link| {
        *link = Link {
            cut: link.cut,
            blocked_port: link.blocked_port,
            ..Link::default()
        };
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many nodes each node reaches, including itself.
    fn reached(cut: Partition, targets: &[usize], count: usize) -> Vec<usize> {
        let reaches = |from| {
            let others = (0..count).filter(move |&to| to != from);
            1 + others
                .filter(|&to| !is_cut(cut, targets, count, from, to))
                .count()
        };
        (0..count).map(reaches).collect()
    }

    #[test]
    fn partitions_have_the_expected_shapes() {
        let target = Target::One(1);
        assert_eq!(
            reached(Partition::Isolate(target), &[1], 5),
            [4, 1, 4, 4, 4]
        );
        assert_eq!(reached(Partition::DropOutbound(target), &[1], 3), [3, 1, 3]);
        assert_eq!(reached(Partition::DropInbound(target), &[1], 3), [2, 3, 2]);
        assert_eq!(reached(Partition::Halves(4), &[], 5), [2, 3, 3, 3, 2]);
    }

    #[test]
    fn a_partition_around_stopped_nodes_has_no_effect() {
        let off = Partition::Isolate(Target::One(1));
        assert!(separates_running(off, &[1], &[true, true, false]));
        assert!(!separates_running(off, &[1], &[true, false, true]));
        assert!(!separates_running(off, &[1], &[false, true, false]));
        assert!(!separates_running(
            Partition::Halves(0),
            &[],
            &[false, true, true]
        ));
    }

    #[test]
    fn in_a_ring_every_node_sees_a_majority() {
        assert_eq!(reached(Partition::Ring(2), &[], 5), [3; 5]);
        assert_eq!(reached(Partition::Ring(0), &[], 3), [2, 3, 2]);
    }
}
