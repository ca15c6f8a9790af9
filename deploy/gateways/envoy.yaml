# Envoy with Tidegate as its `ext_authz` service. See docs/recipes/gateways/envoy.md.

static_resources:
  listeners:
  - address: { socket_address: { address: 127.0.0.1, port_value: 8000 } }
    filter_chains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: gateway
          use_remote_address: true
          access_log:
          - name: envoy.access_loggers.stdout
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.access_loggers.stream.v3.StdoutAccessLog
              log_format:
                text_format_source:
                  inline_string: >
                    %START_TIME% %DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT% "%REQ(:METHOD)% %REQ(:PATH)%" %RESPONSE_CODE%
                    id=%REQ(X-REQUEST-ID)%
                    policy=%RESP(TIDEGATE-POLICY)% limit=%RESP(TIDEGATE-LIMIT)% reason=%RESP(TIDEGATE-REASON)%
          http_filters:
          - name: tidegate.status               # must be first: sets the status of gRPC denials and store failures
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
              default_source_code:
                inline_string: |
                  local store_failed = { store_unavailable = true, store_recovering = true, overload = true }
                  -- Refunds the check if its receipt, such as `5xx.429.80fd`, lists the status.
                  local function finish(response, status)
                    local check = response:streamInfo():dynamicMetadata():get("envoy.filters.http.ext_authz")
                    local receipt = check and check["tidegate-receipt"] or ""
                    local function lists(text) return ("." .. receipt):find("." .. text .. ".", 1, true) end
                    if not (lists(status) or lists(status:sub(1, 1) .. "xx")) then return end
                    local head = { [":method"] = "POST", [":path"] = "/v1/refund", [":authority"] = "tidegate" }
                    head["tidegate-check-token"] = os.getenv("TIDEGATE_CHECK_TOKEN")
                    response:httpCall("tidegate", head, ('{"receipt":"%s","status":%s}'):format(receipt, status), 2000, true)
                  end
                  function envoy_on_response(response)
                    local headers = response:headers()
                    if headers:get(":status") >= "300" then finish(response, headers:get(":status")) end
                    local reason = headers:get("tidegate-reason")
                    if reason and headers:get("grpc-status") then
                      headers:replace("grpc-status", store_failed[reason] and 14 or reason == "unknown_key" and 16 or 8)
                    end
                    if headers:get(":status") ~= "429" or not store_failed[reason] then return end
                    for _, name in ipairs({ "", "-policy", "-limit", "-remaining", "-reset" }) do
                      headers:remove("ratelimit" .. name)
                      headers:remove("x-ratelimit" .. name)
                    end
                    headers:replace(":status", "503")
                  end
          - name: tidegate.check
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.ext_authz.v3.ExtAuthz
              failure_mode_allow: true          # set to false to fail closed
              status_on_error: { code: ServiceUnavailable }
              allowed_headers:                  # only these are sent to the node
                patterns:
                - exact: x-api-key
                - exact: content-type
                - exact: traceparent
                - exact: tracestate
                - exact: x-request-id
              http_service:
                server_uri: { uri: http://tidegate, cluster: tidegate, timeout: 30s }
                path_prefix: /v1/authorize
                authorization_request:
                  headers_to_add:
                  - { key: x-envoy-upstream-rq-per-try-timeout-ms, value: "1000" }    # the response timeout
                  # The first address may come from a header, so the node reads it only if it trusts the second.
                  - { key: x-forwarded-for, value: "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%,%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%" }
                  - { key: x-forwarded-host, value: "%REQ(:AUTHORITY):300%" }
                  - { key: tidegate-wants-receipt, value: "1" }
                  - { key: tidegate-check-token, value: "%ENVIRONMENT(TIDEGATE_CHECK_TOKEN)%" }
                authorization_response:
                  dynamic_metadata_from_headers: { patterns: [{ exact: tidegate-receipt }] }
                  allowed_client_headers_on_success:
                    patterns:
                    - prefix: ratelimit
                    - prefix: x-ratelimit-
          - name: envoy.filters.http.router
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
          route_config:
            virtual_hosts:
            - name: service
              domains: ["*"]
              routes:
              - match: { prefix: / }
                route: { cluster: service }

  clusters:
  - name: tidegate
    connect_timeout: 0.5s
    health_checks:
    - http_health_check: { path: /healthz }
      timeout: 1s
      interval: 0.25s
      no_traffic_interval: 0.25s
      unhealthy_threshold: 1
      healthy_threshold: 1
    common_lb_config:
      healthy_panic_threshold: { value: 1 }     # use unhealthy nodes only if none is healthy
    circuit_breakers:                           # overflow fails open, so let the timeout bound the queue
      thresholds:
      - { max_connections: 10000, max_pending_requests: 1000000, max_requests: 1000000, max_retries: 1000000 }
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        common_http_protocol_options: { idle_timeout: 60s }     # close before the node does
        explicit_http_config: { http_protocol_options: {} }
        retry_policy:                           # only checks that were not sent, so that none is billed twice
          retry_on: connect-failure,refused-stream,reset-before-request
          num_retries: 1
          host_selection_retry_max_attempts: 5
          retry_host_predicate:
          - name: envoy.retry_host_predicates.previous_hosts
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate
    load_assignment:
      cluster_name: tidegate
      endpoints:
      - lb_endpoints:
        - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 8080 } } }
        # - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 8081 } } }
  - name: service
    load_assignment:
      cluster_name: service
      endpoints:
      - lb_endpoints:
        - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 9000 } } }
