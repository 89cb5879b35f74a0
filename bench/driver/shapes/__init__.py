"""What a config change costs beside a small and a large config of each shape."""
