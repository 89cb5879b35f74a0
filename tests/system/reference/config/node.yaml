# The flags of every node.
workers: 2
# Longer than the clients' timeout, so that a client that has to wait for a whole drain reports a stall.
drain-time: 12s
# The agent gets a gossip cell of its own, so that its state and health pass through the relay.
gossip-cell-size: 2
