# part-of: reference
"""Responds to every GET with its name, at the address in its argument."""

import sys

from harness.upstreams import Upstream

Upstream("warehouse", sys.argv[1], 9000).thread.join()
