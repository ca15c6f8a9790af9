package tidegate

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func outcome(c *Client, request Request) Outcome { return must(c.Check(background, request)).Outcome }

// oneProcessor makes goroutines that start together run before the sender does.
func oneProcessor(t *testing.T) {
	before := runtime.GOMAXPROCS(1)
	t.Cleanup(func() { runtime.GOMAXPROCS(before) })
}

func TestInvalidOptions(t *testing.T) {
	for _, url := range []string{"", "unix:", "localhost:8080", "ftp://x", "http://x?y", "http://ada:secret@x"} {
		if _, err := New([]string{url}); err == nil || strings.Contains(err.Error(), "secret") {
			t.Errorf("%q: %v", url, err)
		}
	}
	for i, option := range []Option{WithTimeout(20), WithConnectTimeout(0), WithOnFailure(0), WithToken("a\nb"), WithTLS(&tls.Config{})} {
		if _, err := New([]string{dead}, option); err == nil {
			t.Errorf("option %d is accepted", i)
		}
	}
}

func TestTLSAndUnixSockets(t *testing.T) {
	handler := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, admitted) })
	secure := httptest.NewTLSServer(handler)
	defer secure.Close()
	roots := x509.NewCertPool()
	roots.AddCert(secure.Certificate())
	equal(t, "trusted", outcome(connect(t, secure.URL, WithTLS(&tls.Config{RootCAs: roots})), Request{}), Admitted)
	equal(t, "not trusted", outcome(connect(t, secure.URL), Request{}), Unavailable)

	directory := must(os.MkdirTemp("", "")) // The path of t.TempDir may be too long for a socket.
	defer os.RemoveAll(directory)
	listener := must(net.Listen("unix", directory+"/node"))
	defer listener.Close()
	go http.Serve(listener, handler)
	equal(t, "unix", outcome(connect(t, "unix:"+directory+"/node"), Request{}), Admitted)
}

func TestRoundRobinSkipsDeadNode(t *testing.T) {
	a, b := startFake(t, admit), startFake(t, admit)
	c := connect(t, a.url+","+dead+","+b.url)
	for range 30 {
		equal(t, "outcome", outcome(c, Request{}), Admitted)
	}
	equal(t, "checks", []int{len(a.received()), len(b.received())}, []int{10, 20})
}

func TestASentCheckIsNeverRepeatedOnTheSameNode(t *testing.T) {
	for _, key := range []string{"", "k"} {
		var count atomic.Int32
		node := startFake(t, func(w http.ResponseWriter, r *http.Request, body string) {
			switch count.Add(1) {
			case 2: // net/http repeats requests only on a connection that it has used before.
				panic(http.ErrAbortHandler)
			case 3:
				http.Redirect(w, r, "/v1/check", http.StatusTemporaryRedirect)
			default:
				admit(w, r, body)
			}
		})
		c := connect(t, node.url)
		for _, want := range []Outcome{Admitted, Unavailable, Unavailable} {
			equal(t, "outcome", outcome(c, Request{IdempotencyKey: key}), want)
		}
		equal(t, "requests", count.Load(), 3)
	}
}

func TestInvalidRequestsNeverFailOpen(t *testing.T) {
	equal(t, "invalid header value", outcome(connect(t, dead), Request{IdempotencyKey: "a\nb"}), Invalid)
	c := connect(t, startNode(t), WithToken("wrong"))
	request := Request{Attributes: Attributes{"route": "/chat", "user": "a"}, Limits: []Limit{{Name: "requests"}}}
	for range 3 {
		var problem *NodeError
		result := must(c.Check(background, request))
		if result.Outcome != Invalid || result.Allowed || !errors.As(result.Err, &problem) || problem.Status != 401 {
			t.Fatalf("%+v", result)
		}
	}
}

func TestACancelledCheckNeitherPassesNorMarksTheNodeDown(t *testing.T) {
	arrived := make(chan struct{})
	c := connect(t, startFake(t, func(_ http.ResponseWriter, r *http.Request, _ string) {
		arrived <- struct{}{}
		<-r.Context().Done()
	}).url)
	for i := range 4 {
		ctx, cancel := context.WithCancel(background)
		go func() { <-arrived; cancel() }()
		if result, err := c.Check(ctx, Request{IdempotencyKey: "k"[:i%2]}); result.Allowed || err != context.Canceled {
			t.Fatal(result, err)
		}
		w := httptest.NewRecorder()
		c.Middleware()(nil).ServeHTTP(w, httptest.NewRequest("GET", "/", nil).WithContext(ctx))
		equal(t, "status", w.Code, 503)
	}
	equal(t, "up", c.nodes[0].isUp(), true)
}

func TestCoalescingRespectsLimits(t *testing.T) {
	oneProcessor(t)
	for _, size := range []int{1, 3000} {
		var inFlight atomic.Int32
		node := startFake(t, func(w http.ResponseWriter, r *http.Request, body string) {
			lines := int32(strings.Count(body, "\n") + 1)
			if now := inFlight.Add(lines); now > maxInFlight || lines > maxLines || len(body) > maxBodyBytes {
				t.Errorf("%d lines in %d bytes, and %d in flight", lines, len(body), now)
			}
			time.Sleep(5 * time.Millisecond)
			inFlight.Add(-lines)
			admit(w, r, body)
		})
		requests := make([]Request, 500)
		for i := range requests {
			requests[i].Attributes = Attributes{"user": strings.Repeat("a", size)}
		}
		for _, result := range checkAll(connect(t, node.url), requests) {
			equal(t, "outcome", result.Outcome, Admitted)
		}
		if count := len(node.received()); count > 250 {
			t.Errorf("500 checks took %d requests", count)
		}
	}
}

// gather makes the checks share one request, whatever the scheduler does.
func gather(c *Client, contexts []context.Context, requests []Request) (outcomes []Outcome) {
	g := &group{done: make(chan struct{})}
	c.gathering = g
	results := make([]chan Outcome, len(requests))
	for i := range requests {
		results[i] = make(chan Outcome, 1)
		go func() {
			result, _ := c.Check(contexts[i], requests[i])
			results[i] <- result.Outcome
		}()
		for joined := false; !joined; runtime.Gosched() {
			c.mu.Lock()
			joined = len(g.lines) > i
			c.mu.Unlock()
		}
	}
	c.sendGroup(g, call{})
	for _, result := range results {
		outcomes = append(outcomes, <-result)
	}
	return outcomes
}

func TestCoalescedChecksGetSeparateResults(t *testing.T) {
	all := []context.Context{background, background, background}
	chat := Attributes{"route": "/chat", "user": "a"}
	requests := []Request{{Attributes: chat}, {Attributes: chat, Cost: Cost(11)}, {Cost: Cost(-1)}}
	equal(t, "real node", gather(connect(t, startNode(t)), all, requests), []Outcome{Admitted, Denied, Invalid})

	leaving, leave := context.WithCancel(background)
	defer leave()
	node := startFake(t, func(w http.ResponseWriter, r *http.Request, body string) {
		if r.URL.Path == "/v1/check" {
			writeDenial(w, "limit", 1)
			return
		}
		leave()
		io.WriteString(w, "503\t{}\n425\t{}\n200\t"+admitted+"\n")
	})
	c := connect(t, node.url)
	equal(t, "outcomes", gather(c, []context.Context{leaving, background, background}, requests), []Outcome{"", Denied, Admitted})
	equal(t, "sent alone", node.received()[1:], []string{"/v1/check " + string(must(newCall("", "", requests[1], 99)).body)})
	equal(t, "too many lines", gather(connect(t, node.url), all, requests[:2]), []Outcome{Unavailable, Unavailable})
}

func TestAcquireBacksOff(t *testing.T) {
	node := startFake(t, func(w http.ResponseWriter, _ *http.Request, _ string) { writeDenial(w, "limit", 0) })
	for url, want := range map[string]error{node.url: ErrDenied, dead: ErrUnavailable} {
		ctx, cancel := context.WithTimeout(background, time.Second)
		_, err := connect(t, url).Acquire(ctx, Request{OnFailure: FailClosed})
		cancel()
		var denied *DeniedError
		if !errors.Is(err, want) || !errors.As(err, &denied) {
			t.Error(err)
		}
	}
	if count := len(node.received()); count > 7 {
		t.Errorf("%d checks in a second", count)
	}
}

func TestTheFinalSettlementIsRepeatedAndSurvivesCancellation(t *testing.T) {
	var count atomic.Int32
	node := startFake(t, func(w http.ResponseWriter, _ *http.Request, _ string) {
		switch count.Add(1) {
		case 1:
			writeDenial(w, "quota_elsewhere", 1)
		case 2:
			io.WriteString(w, reserved)
		case 3:
			io.WriteString(w, `{"settled":true,"allowed":false,"reservation":"second"}`)
		case 4:
			panic(http.ErrAbortHandler)
		case 5:
			w.WriteHeader(http.StatusServiceUnavailable)
		default:
			io.WriteString(w, settled)
		}
	})
	ctx, cancel := context.WithCancel(background)
	r := must(connect(t, node.url).Reserve(ctx, Request{Costs: Costs{"tokens": 9}}))
	r.scope.settledAt = time.Time{}
	equal(t, "room", must(r.Use(ctx, 2)), false)
	if _, err := r.UseCosts(ctx, Costs{"tokens": 1, "token": 1}); !errors.Is(err, ErrInvalid) {
		t.Error(err)
	}
	cancel()
	if _, err := r.UseCosts(ctx, Costs{"tokens": 7}); err != context.Canceled {
		t.Error(err)
	}
	r.Settle()
	r.Cancel()
	reserve := `/v1/reserve {"attributes":{},"costs":{"tokens":9},"ttl_ms":300000,"on_expiry":"charge"}`
	partial := `/v1/settle {"actual":2,"costs":{},"final":false,"reservation":"first"}`
	final := `/v1/settle {"actual":2,"costs":{"tokens":7},"reservation":"second"}`
	equal(t, "requests", node.received(), []string{reserve, reserve, partial, final, final, final})
}

func TestAnAbandonedReservationIsRefunded(t *testing.T) {
	ctx, cancel := context.WithCancel(background)
	defer cancel()
	left, refund := make(chan struct{}), make(chan string, 1)
	node := startFake(t, func(w http.ResponseWriter, r *http.Request, body string) {
		if r.URL.Path == "/v1/refund" {
			refund <- body
			io.WriteString(w, settled)
			return
		}
		cancel()
		<-left
		io.WriteString(w, reserved)
	})
	_, err := connect(t, node.url).Reserve(ctx, Request{})
	close(left)
	equal(t, "end", []any{err == context.Canceled, <-refund}, []any{true, `{"reservation":"first"}`})
}

func TestPathNormalization(t *testing.T) {
	for target, want := range map[string]string{
		"/a/b/?c": "/a/b", "//%61//.b/": "/a/.b", "/caf%c3%a9/%2f%2541": "/caf%C3%A9/%2F%2541", "/é\\": "/%C3%A9%5C",
		"http://host": "/", "http://host/a": "/a", "*": "*", "/a/%2e%2E/b": "", "/a/./b": "",
	} {
		route, _ := routeOf(httptest.NewRequest("GET", target, nil))
		equal(t, target, route, want)
	}
}

func TestMiddlewareOptions(t *testing.T) {
	node := startFake(t, func(http.ResponseWriter, *http.Request, string) {})
	handler := http.StripPrefix("/api", connect(t, node.url).Middleware(
		KeyHeader("X-API-Key"),
		SkipFunc(func(_ *http.Request, route string) bool { return route != "/api/login" }),
		OnFailureFunc(func(*http.Request, string) OnFailure { return FailClosed }),
		DenyFunc(func(w http.ResponseWriter, _ *http.Request, _ Result) { w.WriteHeader(http.StatusTeapot) }),
	)(http.NotFoundHandler()))
	status := func(target string, keys ...string) int {
		w, r := httptest.NewRecorder(), httptest.NewRequest("POST", target, nil)
		r.Header["X-Api-Key"], r.RemoteAddr = keys, "[::ffff:192.0.2.7]:80"
		handler.ServeHTTP(w, r)
		return w.Code
	}
	got := []int{status("/api/health"), status("/api/x/../login"), status("/api/login", "a", "b"), status("/api//%6Cogin", "a")}
	equal(t, "statuses", got, []int{404, 400, 400, 418})
	equal(t, "checks", node.received(), []string{
		`/v1/check {"attributes":{"api_key":"a","ip":"192.0.2.7","method":"POST","route":"/api/login"},"cost":1,"slot_ttl_ms":45000}`,
	})
}

func TestLimitEncodesItsScope(t *testing.T) {
	body, err := json.Marshal(Limit{Name: "l", Scope: "region"})
	if string(body) != `{"name":"l","quota":0,"scope":"region"}` {
		t.Fatal(string(body), err)
	}
}

func TestCheckToken(t *testing.T) {
	url := startNode(t, "check_token_file = 'check-token'")
	equal(t, "right token", outcome(connect(t, url, WithCheckToken(checkToken+"\n")), Request{}), Admitted)

	c := connect(t, url, WithCheckToken("wrong"))
	oneProcessor(t)
	for _, result := range append(checkAll(c, make([]Request, 8)), must(c.Check(background, Request{}))) {
		var problem *NodeError
		if result.Allowed || !errors.As(result.Err, &problem) || problem.Status != http.StatusForbidden {
			t.Errorf("wrong token: got %+v", result)
		}
	}
	_, err := c.Batch(background, []Request{{}})
	equal(t, "the batch is invalid", errors.Is(err, ErrInvalid), true)
}
