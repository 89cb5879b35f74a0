//! Faults of the network: who does not reach whom, and what becomes of packets.
//!
//! Owns the shapes of partitions. Never cuts the clients off.

use super::names;
use crate::cluster::Mesh;
use crate::nemesis::schedule::{Cut, Target, Weather};
use crate::network::Link;

/// Whom a cut names, if it names anybody.
pub(super) fn target(cut: Cut) -> Option<Target> {
    match cut {
        Cut::Off(target) | Cut::Mute(target) | Cut::Deaf(target) => Some(target),
        Cut::Halves(_) | Cut::Ring(_) => None,
    }
}

/// Cuts links; `struck` are those whom the cut names. Says what it did.
pub(super) fn sever(cut: Cut, struck: &[usize], mesh: &Mesh) -> String {
    let count = mesh.nodes.len();
    mesh.network.change(|from, to, link| {
        let among_nodes = from < count && to < count && from != to;
        link.cut |= among_nodes && severs(cut, struck, count, from, to);
    });
    match cut {
        Cut::Off(_) => format!("cut off {}", names(struck, mesh)),
        Cut::Mute(_) => format!("nobody hears {}", names(struck, mesh)),
        Cut::Deaf(_) => format!("deaf: {}", names(struck, mesh)),
        Cut::Halves(first) => format!("halves, from {} on", names(&[first], mesh)),
        Cut::Ring(first) => format!("ring, from {} on", names(&[first], mesh)),
    }
}

/// Whether a cut comes between any two nodes that run.
pub(super) fn parts(cut: Cut, struck: &[usize], runs: &[bool]) -> bool {
    let running = || (0..runs.len()).filter(|&at| runs[at]);
    running().any(|from| running().any(|to| severs(cut, struck, runs.len(), from, to)))
}

/// Whether a cut severs the way from one node to another.
fn severs(cut: Cut, struck: &[usize], count: usize, from: usize, to: usize) -> bool {
    let (speaks, listens) = (struck.contains(&from), struck.contains(&to));
    // Where a node is, counted from the first one.
    let place = |first: usize, node: usize| (node + count - first) % count;
    match cut {
        Cut::Off(_) => speaks != listens,
        Cut::Mute(_) => speaks && !listens,
        Cut::Deaf(_) => listens && !speaks,
        Cut::Halves(first) => {
            let smaller = |node| place(first, node) < count / 2;
            smaller(from) != smaller(to)
        }
        Cut::Ring(first) => {
            let apart = place(first, from).abs_diff(place(first, to));
            let closes_it = count > 3 && apart == count - 1;
            apart > 1 && !closes_it
        }
    }
}

/// All nodes reach each other again.
pub(super) fn join(mesh: &Mesh) {
    mesh.network.change(|_, _, link| link.cut = false);
}

/// Makes all links bad. Says how.
pub(super) fn disturb(weather: Weather, mesh: &Mesh) -> String {
    let Weather {
        loss,
        twice,
        delay,
        jitter,
    } = weather;
    mesh.network.change(|_, _, link| {
        *link = Link {
            cut: link.cut,
            loss,
            twice,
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
pub(super) fn calm(mesh: &Mesh) {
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
    fn reached(cut: Cut, struck: &[usize], count: usize) -> Vec<usize> {
        let reaches = |from| {
            let others = (0..count).filter(move |&to| to != from);
            1 + others
                .filter(|&to| !severs(cut, struck, count, from, to))
                .count()
        };
        (0..count).map(reaches).collect()
    }

    #[test]
    fn cuts_have_the_shapes_that_their_names_say() {
        let one = Target::One(1);
        assert_eq!(reached(Cut::Off(one), &[1], 5), [4, 1, 4, 4, 4]);
        assert_eq!(reached(Cut::Mute(one), &[1], 3), [3, 1, 3]);
        assert_eq!(reached(Cut::Deaf(one), &[1], 3), [2, 3, 2]);
        assert_eq!(reached(Cut::Halves(4), &[], 5), [2, 3, 3, 3, 2]);
    }

    #[test]
    fn nobody_feels_a_cut_around_those_who_do_not_run() {
        let off = Cut::Off(Target::One(1));
        assert!(parts(off, &[1], &[true, true, false]));
        assert!(!parts(off, &[1], &[true, false, true]));
        assert!(!parts(off, &[1], &[false, true, false]));
        assert!(!parts(Cut::Halves(0), &[], &[false, true, true]));
    }

    #[test]
    fn in_a_ring_everybody_sees_a_majority() {
        assert_eq!(reached(Cut::Ring(2), &[], 5), [3; 5]);
        assert_eq!(reached(Cut::Ring(0), &[], 3), [2, 3, 2]);
    }
}
