# The probes' timeouts allow for a busy test machine. The connect timeouts leave a call time to try another instance.
kind: Service
name: web
probe: { http: /healthz, timeout: 5s }
connect_timeout: 2s
---
kind: Service
name: api
# The agent runs it too, and needs its Secrets.
nodes: all
protocol: http2
probe: { http: /healthz, timeout: 5s }
connect_timeout: 2s
---
kind: Service
name: billing
---
kind: Service
name: cache
protocol: tcp
ports: [6379]
probe: { steps: [{ send: "PING\r\n", expect: +PONG }], timeout: 5s }
---
kind: Service
name: worker
nodes: all
keys: true
---
# No node uses it. Its endpoints make the mesh large, so the agent holds only a sample of them.
kind: Service
name: archive
