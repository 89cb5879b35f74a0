"""The rows of `bench/path-cost`: what a node spends on its less travelled paths, for a small and a large input."""
