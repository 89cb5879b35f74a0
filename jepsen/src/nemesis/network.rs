//! Faults of the network: who does not reach whom, and what becomes of packets.
//!
//! Owns the shapes of partitions. Never cuts the clients off.

use super::names;
use crate::cluster::Cluster;
use crate::nemesis::schedule::{PacketFaults, Partition, Target};
use crate::network::Link;

/// Whom a cut names, if it names anybody.
pub(super) fn target(cut: Partition) -> Option<Target> {
    match cut {
        Partition::Isolate(target)
        | Partition::DropOutbound(target)
        | Partition::DropInbound(target) => Some(target),
        Partition::Halves(_) | Partition::Ring(_) => None,
    }
}

/// Cuts links; `struck` are those whom the cut names. Says what it did.
pub(super) fn partition(cut: Partition, targets: &[usize], mesh: &Cluster) -> String {
    let count = mesh.nodes.len();
    mesh.network.change(|from, to, link| {
        let among_nodes = from < count && to < count && from != to;
        link.cut |= among_nodes && is_cut(cut, targets, count, from, to);
    });
    match cut {
        Partition::Isolate(_) => format!("cut off {}", names(targets, mesh)),
        Partition::DropOutbound(_) => format!("nobody hears {}", names(targets, mesh)),
        Partition::DropInbound(_) => format!("deaf: {}", names(targets, mesh)),
        Partition::Halves(first) => format!("halves, from {} on", names(&[first], mesh)),
        Partition::Ring(first) => format!("ring, from {} on", names(&[first], mesh)),
    }
}

/// Whether a cut comes between any two nodes that run.
pub(super) fn separates_running(cut: Partition, targets: &[usize], runs: &[bool]) -> bool {
    let running = || (0..runs.len()).filter(|&at| runs[at]);
    running().any(|from| running().any(|to| is_cut(cut, targets, runs.len(), from, to)))
}

/// Whether a cut severs the way from one node to another.
fn is_cut(cut: Partition, targets: &[usize], count: usize, from: usize, to: usize) -> bool {
    let (is_sender, is_receiver) = (targets.contains(&from), targets.contains(&to));
    // Where a node is, counted from the first one.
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

/// All nodes reach each other again.
pub(super) fn heal_partition(mesh: &Cluster) {
    mesh.network.change(|_, _, link| link.cut = false);
}

/// Makes all links bad. Says how.
pub(super) fn degrade(packet_faults: PacketFaults, mesh: &Cluster) -> String {
    let PacketFaults {
        loss,
        duplication: twice,
        delay,
        jitter,
    } = packet_faults;
    mesh.network.change(|_, _, link| {
        *link = Link {
            cut: link.cut,
            loss,
            duplication: twice,
            delay,
            jitter,
        };
    });
    format!(
        "network: {:.0} % lost, {:.0} % twice, {} to {} ms late",
        loss * 100.0,
        twice * 100.0,
        delay.as_millis(),
        (delay + jitter).as_millis()
    )
}

/// All links are good again.
pub(super) fn restore(mesh: &Cluster) {
    mesh.network.change(|_, _, link| {
        *link = Link {
            cut: link.cut,
            ..Link::default()
        };
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many nodes each reaches, itself among them.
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
    fn cuts_have_the_shapes_that_their_names_say() {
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
    fn nobody_feels_a_cut_around_those_who_do_not_run() {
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
    fn in_a_ring_everybody_sees_a_majority() {
        assert_eq!(reached(Partition::Ring(2), &[], 5), [3; 5]);
        assert_eq!(reached(Partition::Ring(0), &[], 3), [2, 3, 2]);
    }
}
