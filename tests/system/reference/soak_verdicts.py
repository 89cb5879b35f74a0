#!/usr/bin/env python3
# tier: ci
# area: harness
# summary: The soak reports steady growth as a leak, but not memory that rises and falls
# takes: 1s
"""Gives the soak's judge made-up samples."""

import unittest
from collections.abc import Callable

from leaks import ROUNDS_MIN, RULES, beyond_store, keeps_growing

SAMPLES_PER_ROUND = 100
LENGTHS = range(ROUNDS_MIN, 20)


def leaks(value_at: Callable[[float], float], rounds: int, resource: str = "memory, MiB") -> bool:
    """`value_at` takes the time in rounds."""
    samples = [[value_at(it + at / SAMPLES_PER_ROUND) for at in range(SAMPLES_PER_ROUND)] for it in range(rounds)]
    return keeps_growing(samples, RULES[resource])


class Verdicts(unittest.TestCase):
    def test_steady_growth_is_a_leak(self) -> None:
        for rounds in LENGTHS:
            self.assertTrue(leaks(lambda time: 60 + 7 * time, rounds))
            self.assertTrue(leaks(lambda time: 90 + 8 * int(time), rounds, "descriptors"))
            self.assertTrue(leaks(lambda time: 12 + 2 * int(time), rounds, "threads"))

    def test_a_longer_soak_finds_a_slower_leak(self) -> None:
        for resource in RULES:
            self.assertTrue(leaks(int, 25, resource))

    def test_a_backend_that_awaits_its_rebuild_excuses_only_its_own_growth(self) -> None:
        for rounds in LENGTHS:
            self.assertFalse(leaks(lambda time: beyond_store(60 + 5 * time, 2.5 * time), rounds))
            self.assertTrue(leaks(lambda time: beyond_store(60 + 12 * time, 2.5 * time), rounds))

    def test_memory_that_each_rebuild_releases_is_no_leak(self) -> None:
        for rounds, period in ((4, 0.5), (4, 1.9), (7, 3.9), (19, 10)):
            for phase in range(20):
                self.assertFalse(leaks(lambda time, p=period, at=phase / 20: 60 + 40 * ((time / p + at) % 1), rounds))

    def test_rebuilds_do_not_hide_a_leak(self) -> None:
        for phase in range(20):
            self.assertTrue(leaks(lambda time, at=phase / 20: 60 + 7 * time + 40 * ((time / 1.5 + at) % 1), 7))

    def test_warming_up_and_one_step_are_no_leak(self) -> None:
        for rounds in LENGTHS:
            self.assertFalse(leaks(lambda time: 60 * min(time, 2), rounds))
            self.assertFalse(leaks(lambda time: 60 if time < 2.5 else 90, rounds))

    def test_too_few_rounds_are_no_pass(self) -> None:
        self.assertRaises(ValueError, leaks, lambda _: 60, ROUNDS_MIN - 1)


if __name__ == "__main__":
    unittest.main()
