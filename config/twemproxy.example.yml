# twemproxy (nutcracker) in front of three Redis servers, for `store.url = "redis-proxy://127.0.0.1:6379"`.
# The tests run this file.
tidegate:
  listen: 127.0.0.1:6379
  redis: true
  # Keys with the same text in braces stay on one server.
  hash_tag: "{}"
  hash: murmur
  distribution: ketama
  # An ejected server's callers would get a second count on another server.
  auto_eject_hosts: false
  timeout: 5000
  # A name keeps a server's keys in place when its address changes.
  servers:
    - 127.0.0.1:6381:1 redis-1
    - 127.0.0.1:6382:1 redis-2
    - 127.0.0.1:6383:1 redis-3
