#!/usr/bin/env python3
"""A mock language model. It streams responses of random length, mostly far shorter than `max_tokens`."""

import json
import random
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

TOKENS_PER_PIECE = 100
TOKENS_PER_SECOND = 2_000
TOKENS_MEAN = 1_000


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        left = min(request["max_tokens"], 1 + int(random.expovariate(1 / TOKENS_MEAN)))
        with suppress(ConnectionError):
            self.send_response(200)
            self.end_headers()
            while left > 0:
                tokens = min(left, TOKENS_PER_PIECE)
                time.sleep(tokens / TOKENS_PER_SECOND)
                self.wfile.write(json.dumps({"text": "and so on ", "tokens": tokens}).encode() + b"\n")
                left -= tokens

    def log_message(self, *_):
        pass


if __name__ == "__main__":
    ThreadingHTTPServer.request_queue_size = 256
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    print(f"127.0.0.1:{server.server_port}", flush=True)
    server.serve_forever()
