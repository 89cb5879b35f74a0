# Certificates stored in the mesh and distributed to every node, instead of local files. The example
# certificates work, but their key is public: replace them with your own. To create a Secret from
# two files:
#
#   jq -n --rawfile chain shop.pem --rawfile key shop.key \
#     '{kind: "Secret", name: "shop", certificate_chain: $chain, private_key: $key}' | skein apply -f -
#
# The private key is sealed before it is stored, and is never shown again. After a renewal, apply
# the Secret again: new connections get the new certificate at once, and existing ones continue.

kind: Secret
name: shop
certificate_chain: |
  -----BEGIN CERTIFICATE-----
  MIIBnTCCAUKgAwIBAgIUdfvXhwqzF5SD95BjDJeEuaOT4p4wCgYIKoZIzj0EAwIw
  GzEZMBcGA1UEAwwQVGhlIGV4YW1wbGUncyBDQTAgFw0yNjEyMTgxNzUzNDRaGA8y
  MTI2MTEyNDE3NTM0NFowFzEVMBMGA1UEAwwMc2hvcC5leGFtcGxlMFkwEwYHKoZI
  zj0CAQYIKoZIzj0DAQcDQgAEzkP9/sThbgPmAslVts9d5/8VU7vL3HqMap7e4H7y
  ifCErMlROJfWtLASCwHxxnD2RkHPUeukrMnvyS/jGJKqEaNmMGQwFwYDVR0RBBAw
  DoIMc2hvcC5leGFtcGxlMAkGA1UdEwQCMAAwHQYDVR0OBBYEFDIwHHkwhTk6K/M2
  Oju8bYHV+QZ9MB8GA1UdIwQYMBaAFChzd2/yDdnWzxClqLiDGHUpSdNDMAoGCCqG
  SM49BAMCA0kAMEYCIQCCy1Z16y/MplISHgJCUrcBW005pjsuNltrTbpnPNK1swIh
  AIgNKrdVH13kSduv/KDO/68NRUvdBHq70Nv+4yBH1IZk
  -----END CERTIFICATE-----
private_key: |
  -----BEGIN PRIVATE KEY-----
  MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgb/HqgLFRhOfQ4tzx
  q4duk+9RibWQVNfG262sfuiN7q+hRANCAATOQ/3+xOFuA+YCyVW2z13n/xVTu8vc
  eoxqnt7gfvKJ8ISsyVE4l9a0sBILAfHGcPZGQc9R66Ssye/JL+MYkqoR
  -----END PRIVATE KEY-----
---
kind: Secret
name: services-ca
trusted_ca: |
  -----BEGIN CERTIFICATE-----
  MIIBnTCCAUOgAwIBAgIUayA1cb7gbYC9R3V7IAPq+JG8jMswCgYIKoZIzj0EAwIw
  GzEZMBcGA1UEAwwQVGhlIGV4YW1wbGUncyBDQTAgFw0yNjEyMTgxNzUzNDRaGA8y
  MTI2MTEyNDE3NTM0NFowGzEZMBcGA1UEAwwQVGhlIGV4YW1wbGUncyBDQTBZMBMG
  ByqGSM49AgEGCCqGSM49AwEHA0IABFH5xm+PtUm6YDKZOtL56Fp3QcBZpS5qFAZu
  9XJ09JzvUzyYbjJwi0HkGsHPFk3M3fUZ2h2AwEAPO1CpyOf8QxqjYzBhMB0GA1Ud
  DgQWBBQoc3dv8g3Z1s8Qpai4gxh1KUnTQzAfBgNVHSMEGDAWgBQoc3dv8g3Z1s8Q
  pai4gxh1KUnTQzAPBgNVHRMBAf8EBTADAQH/MA4GA1UdDwEB/wQEAwICBDAKBggq
  hkjOPQQDAgNIADBFAiEA5ivZ5J8tu4GKv9IYBITZ/HbXx6vFEQRn3IPcPN7wQtUC
  IFD3t+de8xJteHMnscRAGe73L0d7XvyHek6aLqDhy4sh
  -----END CERTIFICATE-----
---
kind: Listener
name: edge
bind: ":8443"
protocol: http
tls:
  certificates: [shop]
---
kind: VirtualHost
name: shop
domains: ["shop.example"]
routes:
  - to: api
expect:
  - { get: /, to: api }
---
kind: Cluster
name: api
endpoints: ["10.0.0.1:8443"]
tls:
  trusted_ca: services-ca
  sni: api.internal.example
