"""The measurements of `bench/proxy-cost`."""
