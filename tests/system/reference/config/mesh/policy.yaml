kind: Defaults
authorization: { default: deny }
access_log: [{ name: portal, mode: opt_in, format: "%PROTOCOL% %REQ(:PATH)%" }]
---
kind: Authorization
name: web
service: web
allow: [{ from: [edge] }]
---
kind: Authorization
name: api
service: api
allow:
  - { from: [edge, web, worker], methods: [GET], path_prefix: /v1 }
  - { from: [edge], methods: [POST], path_prefix: /shop.Cart }
---
kind: Authorization
name: billing
service: billing
allow: [{ from: [worker] }]
---
kind: Authorization
name: cache
service: cache
allow: [{ from: [worker] }]
---
kind: RolloutPolicy
stages: [{ count: 1 }]
bake: 3s
# Other work on the test machine must not revert a change.
thresholds: { latency_floor: 10s }
