//! Chooses the servers to heal.

/// The shortest prefix of `servers` that is a majority, whichever of those that are not certain to
/// vote turn out to be voters.
pub(super) fn choose(servers: &[usize], is_certain: impl Fn(usize) -> bool) -> &[usize] {
    // In the worst case, an uncertain server votes only if it is not chosen.
    let is_majority = |count: &usize| {
        let votes = servers[..*count].iter().filter(|it| is_certain(**it));
        votes.count() > servers.len() - count
    };
    &servers[..(0..servers.len())
        .find(is_majority)
        .unwrap_or(servers.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_choice_is_the_shortest_that_is_a_majority_of_every_possible_membership() {
        for size in 1..=7 {
            let servers = Vec::from_iter(0..size);
            for certain in 1_u32..1 << size {
                let is_enough = |count: usize| {
                    let mut possible = (0_u32..1 << size).map(|others| others | certain);
                    possible.all(|it| (it % (1 << count)).count_ones() * 2 > it.count_ones())
                };
                let chosen = choose(&servers, |server| certain >> server & 1 == 1).len();
                assert!(is_enough(chosen) && !is_enough(chosen - 1), "{certain:b}");
            }
        }
    }
}
