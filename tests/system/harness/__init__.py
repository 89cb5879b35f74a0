"""What the system checks share. It uses only the standard library. `tests/system/run --help` shows how to add one."""
