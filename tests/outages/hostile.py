"""Requests that try to make the check itself fail, so that a gateway or middleware fails open."""


def request(headers=b"", method=b"GET", target=b"/orders", host=b"test", key=b"key", body=b""):
    head = b"%s %s HTTP/1.1\r\nHost: %s\r\nX-API-Key: %s\r\n" % (method, target, host, key)
    return head + headers + b"\r\n" + body


# The node rejects this while a gateway is still sending it. The race shows only under concurrent requests.
MANY_HEADERS = request(b"a:\n" * 6000)


def hostile_requests():
    """Yields a description and the bytes of each request."""
    yield "120 headers", request(b"a: %s\r\n" % (b"x" * 120) * 120)
    for count in (94, 98):
        yield f"{count} trace headers", request(b"traceparent: x\r\n" * count)

    # The sizes are near the buffer limits of the gateways and the node.
    values = {f"{size} bytes": b"x" * size for size in (8000, 15_100, 15_200, 16_200, 60_000, 70_000)}
    values["8,000 bytes that need escaping"] = b"\xff" * 8000
    for value in (b"", b"\x00", b"\x01", b"\x7f", b"\xff", b"\xed\xa0\x80", b"a\rb", b"a\r\n b", b'"\\', b"%", b"%00%ff"):
        values[repr(value)] = value
    for title, value in values.items():
        yield f"{title} in the key", request(key=value)
        yield f"{title} in the host", request(host=value)
        yield f"{title} in the path", request(target=b"/orders/" + value)
        yield f"{title} in the query", request(target=b"/orders?" + value)
        for name in ("traceparent", "tracestate", "X-Forwarded-For"):
            yield f"{title} in {name}", request(b"%s: %s\r\n" % (name.encode(), value))

    for header in (
        b"X-API-Key: second",
        b"Connection: X-API-Key, X-Forwarded-For, X-Forwarded-Uri, Host",
        b"Connection: Upgrade\r\nUpgrade: websocket",
        b"Connection: Upgrade\r\nUpgrade: \xff",
        b"Expect: nothing",
        b"Idempotency-Key: same",
        b"X-Envoy-Upstream-Rq-Timeout-Ms: 1",
        b"a b: c",
    ):
        yield repr(header), request(header + b"\r\n")
    for trailer in (b"a", b"a b", b"\xff"):
        chunked = b"Transfer-Encoding: chunked\r\nTrailer: %s\r\n" % trailer
        yield f"the trailer {trailer!r}", request(chunked, body=b"1\r\nx\r\n0\r\n\r\n")
    yield "a body", request(b"Content-Length: 1\r\n", body=b"x")
    yield "a URL without a path", request(target=b"http://test")
    yield "an opaque URL", request(target=b"http:orders")
    for method in (b"HEAD", b"CONNECT", b"PRI", b"get", b"X" * 2000):
        yield f"the method {method[:10]!r}", request(method=method)
