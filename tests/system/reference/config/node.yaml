# The flags of every node.
workers: 2
# Longer than the clients' timeout, so that a client that has to wait for a whole drain reports a stall.
drain-time: 12s
