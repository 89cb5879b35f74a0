kind: KeyPolicy
name: prices
prefix: /shop/prices/
history: { versions: 20, max_age: 30d }
format: json
max_size: 1MiB
---
# The steady clients and the locks also run under a policy.
kind: KeyPolicy
name: shop
prefix: /shop/
history: { versions: 3 }
