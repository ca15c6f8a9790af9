package tidegate

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func user(name string) Request { return Request{Attributes: Attributes{"user": name}} }

// failOpen leaves checks in the backlog of a client whose only node then comes back.
func failOpen(t *testing.T, node *fake, requests []Request, options ...Option) *Client {
	l := startLink(t, node.url)
	l.set("down")
	c := connect(t, l.url, options...)
	for _, request := range requests {
		equal(t, "allowed", must(c.Check(background, request)).Allowed, true)
	}
	l.set("up")
	return c
}

func TestRetriesRepeatTheIDAndAreMarked(t *testing.T) {
	headers := make(chan [2]string, 10)
	var count atomic.Int32
	node := startFake(t, func(w http.ResponseWriter, r *http.Request, body string) {
		headers <- [2]string{r.Header.Get("Tidegate-Check-Id"), r.Header.Get("Tidegate-Retry")}
		if count.Add(1)%2 == 1 {
			panic(http.ErrAbortHandler)
		}
		admit(w, r, body)
	})
	twice := node.url + "," + node.url
	visitor := httptest.NewRequest("GET", "/", nil)
	visitor.Header.Set("Tidegate-Check-Id", "0123456789abcdef")
	visitor.Header.Set("Tidegate-Retry", "0")
	seen := map[string]bool{"0123456789abcdef": true}
	for name, send := range map[string]func(){
		"check":   func() { outcome(connect(t, dead+","+twice), Request{}) },
		"lines":   func() { gather(connect(t, twice), []context.Context{background, background}, make([]Request, 2)) },
		"acquire": func() { must(connect(t, node.url).Acquire(background, Request{})) },
		"visitor": func() {
			connect(t, twice).Middleware()(http.NotFoundHandler()).ServeHTTP(httptest.NewRecorder(), visitor)
		},
	} {
		send()
		first, second := <-headers, <-headers
		equal(t, name, []any{len(first[0]), seen[first[0]], first[1], second}, []any{16, false, "", []string{first[0], "0"}})
		seen[first[0]] = true
	}
}

func TestAcquireRetriesALineWithItsIndex(t *testing.T) {
	headers := make(chan string, 2)
	c := connect(t, startFake(t, func(w http.ResponseWriter, r *http.Request, body string) {
		headers <- r.Header.Get("Tidegate-Check-Id") + r.Header.Get("Tidegate-Retry")
		if r.URL.Path == "/v1/check/lines" {
			panic(http.ErrAbortHandler)
		}
		admit(w, r, body)
	}).url)
	g := &group{done: make(chan struct{}), lines: [][]byte{[]byte("{}")}}
	c.gathering = g
	go func() {
		for joined := false; !joined; runtime.Gosched() {
			c.mu.Lock()
			joined = len(g.lines) == 2
			c.mu.Unlock()
		}
		c.sendGroup(g, call{})
	}()
	must(c.Acquire(background, Request{}))
	first := <-headers
	equal(t, "retry", <-headers, first+"1")
}

func TestClosedIdleConnectionIsNoticedBeforeWriting(t *testing.T) {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	conn, peer := must(net.Dial("tcp", listener.Addr().String())), must(listener.Accept())
	equal(t, "open", isClosedByPeer(conn), false)
	peer.Close()
	eventually(t, "the close", func() bool { return isClosedByPeer(conn) })
	conn.Close()

	// With one processor, the transport has no chance to notice first.
	oneProcessor(t)
	l := startLink(t, startFake(t, admit).url)
	for i := range 40 {
		l.set("up")
		c, request := connect(t, l.url), Request{IdempotencyKey: "k"[:i%2]}
		equal(t, "outcome", outcome(c, request), Admitted)
		l.set("down")
		equal(t, "sent", must(c.Check(background, request)).id.sent, false)
		c.Close()
	}
}

func TestDeliveryKeepsItsKeyAndCount(t *testing.T) {
	t.Parallel()
	for _, status := range []int{0, 200, 401, 403, 404, 503} {
		t.Run(strconv.Itoa(status), func(t *testing.T) {
			t.Parallel()
			attempts := make(chan string, 10)
			var count atomic.Int32
			node := startFake(t, func(w http.ResponseWriter, r *http.Request, body string) {
				attempts <- r.URL.RawQuery + " " + body + " " + r.Header.Get("Idempotency-Key")
				switch {
				case count.Add(1) > 1:
					io.WriteString(w, `{"accepted":3}`)
				case status == 0:
					panic(http.ErrAbortHandler)
				default:
					w.WriteHeader(status)
				}
			})
			c := failOpen(t, node, make([]Request, 3))
			first := <-attempts
			equal(t, first, strings.HasPrefix(first, `count=3 {"attributes":{}} `), true)
			c.billLater(must(newCall("", "", Request{}.encodable(), 99)), Request{}, false, 200)
			again, added := <-attempts, <-attempts
			if added == first {
				again, added = added, again
			}
			equal(t, "second attempt", again, first)
			equal(t, added, strings.HasPrefix(added, "count=1 ") && added[7:] != first[7:], true)
			eventually(t, "an empty backlog", c.backlog.isEmpty)
		})
	}
}

func TestLossesAreLoggedWithTheirSize(t *testing.T) {
	t.Parallel()
	var log logRecorder
	node := startFake(t, func(w http.ResponseWriter, _ *http.Request, body string) {
		switch {
		case strings.Contains(body, "secret-invalid"):
			w.WriteHeader(http.StatusBadRequest)
		case strings.Contains(body, "secret-stuck"):
			w.WriteHeader(http.StatusServiceUnavailable)
		default:
			io.WriteString(w, `{"accepted":1}`)
		}
	})
	large := Request{Attributes: Attributes{"user": "secret"}, Cost: Cost(2), Costs: Costs{"tokens": 5}}
	c := failOpen(t, node, []Request{user("secret-stuck"), user("secret-invalid"), large, large, large, {IdempotencyKey: "k"}}, log.option())
	eventually(t, "the deliveries", func() bool { return len(node.received()) > 3 })
	outcome(c, user("secret-stuck"))
	c.Close()
	outcome(c, Request{})
	c.Close()
	for _, reason := range []loss{droppedRejected, droppedKeyed, doubtfulDelivery, doubtfulCheck, droppedClosed} {
		equal(t, string(reason), log.count(string(reason)+`" checks=1 units=1`), 1)
	}
	equal(t, "over quota", log.count(string(droppedOverQuota)+`" checks=2 units=14`), 1)
	equal(t, "attributes", log.count("secret"), 0)
}

func TestDeliveryIsGivenUpAfterTenMinutes(t *testing.T) {
	var log logRecorder
	node := startFake(t, admit)
	c := connect(t, node.url, log.option())
	c.backlog.add(equalChecks{body: "{}"}, 2)
	c.backlog.waiting[0].firstSent = time.Now().Add(-deliveryPatience - time.Second)
	c.deliverBacklog()
	c.Close()
	equal(t, "result", []int{len(node.received()), log.count(string(doubtfulDelivery) + `" checks=1 units=2`)}, []int{0, 1})
}

func TestAtMostFourDeliveriesAreInFlight(t *testing.T) {
	t.Parallel()
	var inFlight atomic.Int32
	node := startFake(t, func(w http.ResponseWriter, _ *http.Request, _ string) {
		if now := inFlight.Add(1); now > maxDeliveriesInFlight {
			t.Errorf("%d in flight", now)
		}
		time.Sleep(5 * time.Millisecond)
		inFlight.Add(-1)
		io.WriteString(w, `{"accepted":1}`)
	})
	var requests []Request
	for i := range 100 {
		requests = append(requests, user(strconv.Itoa(i)))
	}
	eventually(t, "an empty backlog", failOpen(t, node, requests).backlog.isEmpty)
	equal(t, "deliveries", len(node.received()), 100)
}

func TestFullBacklogStillMergesAndCloseGivesUp(t *testing.T) {
	t.Parallel()
	var log logRecorder
	c := connect(t, dead, log.option())
	c.closeTimeout = 300 * time.Millisecond
	outcome(c, Request{})
	c.backlog.mu.Lock()
	c.backlog.bytes = maxBacklogBytes - deliveryOverhead
	c.backlog.mu.Unlock()
	outcome(c, user("new"))
	outcome(c, Request{})
	c.Close()
	equal(t, "dropped", log.count(string(droppedFull)+`" checks=1 units=1`), 1)
	equal(t, "merged", log.count(string(droppedClosed)+`" checks=2 units=2`), 1)
}

func TestRequestsThatFailClosedAreNotDelivered(t *testing.T) {
	c := connect(t, dead)
	outcome(c, Request{OnFailure: FailClosed})
	must(c.Reserve(background, Request{OnFailure: FailOpen})).Settle()
	equal(t, "empty", c.backlog.isEmpty(), true)
	must(c.Acquire(background, Request{OnFailure: FailOpen}))
	equal(t, "empty after acquire", c.backlog.isEmpty(), false)
}

func denialOf(retryAfter Millis) Result {
	header := http.Header{"Ratelimit": {`"a";r=0;t=60;a=0;w=60, "b";r=1;t=5`}}
	return Result{Outcome: Denied, Header: header, Decision: &Decision{RetryAfter: retryAfter}}
}

func TestRememberedDenialCountsDown(t *testing.T) {
	var d denials
	original := denialOf(60_000)
	d.record([]byte("a"), original)
	clear(original.Header)
	d.order.Front().Value.(*denial).at = time.Now().Add(-20 * time.Second)
	result, _ := d.recall([]byte("a"))
	equal(t, "headers", result.Header, http.Header{"Retry-After": {"40"}, "Ratelimit": {`"a";r=0;t=40;a=0;w=40, "b";r=1;t=0`}})
	equal(t, "decision", result.Decision.RetryAfter <= 40_000, true)
}

func TestDenialsAreBounded(t *testing.T) {
	for _, padding := range []int{0, 8000} {
		var d denials
		body := func(i int) []byte { return fmt.Append(make([]byte, padding), i) }
		for i := range maxDenials + 1 {
			d.record(body(i), denialOf(0))
		}
		_, oldest := d.recall(body(0))
		_, newest := d.recall(body(maxDenials))
		equal(t, "kept", []bool{oldest, newest, d.bytes <= maxDenialBytes, len(d.byBody) == maxDenials}, []bool{false, true, true, padding == 0})
	}
}

func TestBlockStandsForOneOutageAndUnavailableForNone(t *testing.T) {
	t.Parallel()
	l := startLink(t, startFake(t, func(w http.ResponseWriter, _ *http.Request, body string) {
		if strings.Contains(body, "blocked") {
			writeDenial(w, "blocked", 0)
		} else {
			writeDenial(w, "store_unavailable", 60_000)
		}
	}).url)
	c := connect(t, l.url)
	equal(t, "before", []Outcome{outcome(c, user("blocked")), outcome(c, user("other"))}, []Outcome{Denied, Unavailable})
	inFlight := c.denials.phase.Load()
	l.set("down")
	equal(t, "other", must(c.Check(background, user("other"))).Allowed, true)
	c.denials.endOutage(inFlight)
	equal(t, "first outage", outcome(c, user("blocked")), Denied)

	l.set("up")
	eventually(t, "the end of the outage", func() bool { return c.denials.phase.Load() == 2 })
	l.set("down")
	equal(t, "second outage", outcome(c, user("blocked")), Unavailable)
}

func TestAFullDeliveryGetsASuccessor(t *testing.T) {
	var b backlog
	b.add(equalChecks{body: "a"}, 1)
	full := b.waiting[0]
	full.count = maxDeliveredChecks
	b.add(equalChecks{body: "a"}, 1)
	b.seal(full)
	b.add(equalChecks{body: "a"}, 1)
	if len(b.waiting) != 2 || full.count != maxDeliveredChecks || b.waiting[1].count != 2 {
		t.Errorf("got %d deliveries, the first with %d checks", len(b.waiting), full.count)
	}
}
