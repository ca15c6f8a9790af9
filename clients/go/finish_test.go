package tidegate

import (
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// serveStatuses sends the middleware one request for each status. For 0, its handler panics.
func serveStatuses(c *Client, statuses ...int) {
	handler := c.Middleware()(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.WriteHeader(must(strconv.Atoi(r.URL.RawQuery)))
	}))
	for _, status := range statuses {
		request := httptest.NewRequest("GET", "/?"+strconv.Itoa(status), nil)
		panics(func() { handler.ServeHTTP(httptest.NewRecorder(), request) })
	}
}

func TestFreeStatusesAreRefunded(t *testing.T) {
	node := startFake(t, func(w http.ResponseWriter, r *http.Request, _ string) {
		if r.URL.Path == "/v1/refund" {
			io.WriteString(w, settled)
		} else {
			io.WriteString(w, `{"allowed":true,"limits":[],"receipt":"5xx.429.404abc"}`)
		}
	})
	serveStatuses(connect(t, node.url), 200, 404, 502, 429, 0)

	for _, status := range []string{"502", "429", "500"} {
		node.await(t, `/v1/refund {"receipt":"5xx.429.404abc","status":`+status+`}`)
	}
	equal(t, "requests", len(node.received()), 5+3)
}

func TestDeliveriesHaveTheirStatus(t *testing.T) {
	closed := must(net.Listen("tcp", "127.0.0.1:0"))
	closed.Close()
	c := connect(t, "http://"+closed.Addr().String())
	serveStatuses(c, 200, 204, 502, 502, 502)

	c.backlog.mu.Lock()
	defer c.backlog.mu.Unlock()
	var paths []string
	for _, d := range c.backlog.open {
		paths = append(paths, d.path())
	}
	slices.Sort(paths)
	equal(t, "deliveries", strings.Join(paths, " "), "/v1/deliver?count=2 /v1/deliver?count=3&status=502")
}
