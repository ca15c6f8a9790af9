# Envoy's redis_proxy in front of three Redis servers, for `store.url = "redis-proxy://127.0.0.1:6379"`.
# The tests run this file.
static_resources:
  listeners:
    - address: { socket_address: { address: 127.0.0.1, port_value: 6379 } }
      filter_chains:
        - filters:
            - name: envoy.filters.network.redis_proxy
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.redis_proxy.v3.RedisProxy
                stat_prefix: redis
                # With hash tagging, keys with the same text in braces stay on one server.
                settings: { op_timeout: 5s, enable_hashtagging: true }
                prefix_routes: { catch_all_route: { cluster: redis } }
  clusters:
    # No health checks and no outlier detection: an ejected server's callers would get a second count on another one.
    - name: redis
      connect_timeout: 1s
      lb_policy: MAGLEV
      load_assignment:
        cluster_name: redis
        endpoints:
          - lb_endpoints:
              # A hash key keeps a server's keys in place when its address changes.
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 6381 } } }
                metadata: { filter_metadata: { envoy.lb: { hash_key: redis-1 } } }
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 6382 } } }
                metadata: { filter_metadata: { envoy.lb: { hash_key: redis-2 } } }
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 6383 } } }
                metadata: { filter_metadata: { envoy.lb: { hash_key: redis-3 } } }
