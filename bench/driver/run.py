"""One run, as its rows know it."""

import sys

from . import tools
from .process import Stage


class Run:
    """How long and how often, and where things are."""

    def __init__(self, programs, folder, quick=False, rounds=None, baseline=None):
        self.seconds = 2 if quick else 5
        self.rounds = rounds or (1 if quick else 3)
        self.changes = 40 if quick else 300
        self.failovers = 3 if quick else 20
        self.idle_seconds = 5 if quick else 30
        self.boots = 3 if quick else 10
        self.tools = tools.Tools(*programs)
        self.baseline = baseline and tools.Tools(baseline, self.tools.load_program)
        self._folder = folder

    def folder(self, name):
        path = self._folder / name
        path.mkdir(exist_ok=True)
        # nginx's worker gives up its rights and must still find its files.
        path.chmod(0o755)
        return path

    @staticmethod
    def stage():
        return Stage()

    @staticmethod
    def say(words):
        print(f"· {words}", file=sys.stderr, flush=True)
