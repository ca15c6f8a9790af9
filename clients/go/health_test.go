package tidegate

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"runtime"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

// unshared returns checks that each need an HTTP request of their own.
func unshared(count int) []Request {
	requests := make([]Request, count)
	for i := range requests {
		requests[i].IdempotencyKey = "k"
	}
	return requests
}

func countAdmitted(results []Result) (count int) {
	for _, result := range results {
		if result.Outcome == Admitted {
			count++
		}
	}
	return count
}

func TestFrozenNodeIsBypassedAndRecoversWithoutTraffic(t *testing.T) {
	t.Parallel()
	var log logRecorder
	node := startFake(t, admit)
	node.frozen.Store(true)
	c := connect(t, node.url, WithTimeout(time.Second), log.option())
	for range 10 {
		equal(t, "while frozen", outcome(c, Request{}), Unavailable)
	}
	equal(t, "checks sent", len(node.received()), 1)
	equal(t, "warnings", log.count("failing open"), 1)

	node.frozen.Store(false)
	eventually(t, "recovery", c.nodes[0].isUp)
	equal(t, "after recovery", outcome(c, Request{}), Admitted)
}

func TestTimeoutHalfClosesConnection(t *testing.T) {
	t.Parallel()
	for name, send := range map[string]func(*Client){
		"check":   func(c *Client) { c.Check(background, Request{}) },
		"reserve": func(c *Client) { c.Reserve(background, Request{}) },
	} {
		frozen := must(net.Listen("tcp", "127.0.0.1:0"))
		defer frozen.Close()
		send(connect(t, "http://"+frozen.Addr().String(), WithTimeout(100*time.Millisecond)))

		conn := must(frozen.Accept())
		defer conn.Close()
		conn.SetReadDeadline(time.Now().Add(10 * time.Second))
		if _, err := io.ReadAll(conn); err != nil {
			t.Errorf("%s left its connection open: %v", name, err)
		}
	}
}

func TestImpatientCallerStillRevealsFrozenNode(t *testing.T) {
	t.Parallel()
	node := startFake(t, admit)
	node.frozen.Store(true)
	c := connect(t, node.url, WithTimeout(300*time.Millisecond))
	ctx, cancel := context.WithCancel(background)
	go c.Check(ctx, Request{IdempotencyKey: "k"})
	eventually(t, "the check", func() bool { return len(node.received()) == 1 })
	cancel()
	eventually(t, "the node to be down", func() bool { return !c.nodes[0].isUp() })
}

func TestQueuedChecksLeaveFrozenNode(t *testing.T) {
	t.Parallel()
	frozen := startFake(t, admit)
	frozen.frozen.Store(true)
	c := connect(t, frozen.url+","+startFake(t, admit).url, WithTimeout(time.Second))
	equal(t, "admitted", countAdmitted(checkAll(c, unshared(300))), 300)
	if sent := len(frozen.received()); sent > maxInFlight {
		t.Errorf("the frozen node received %d checks, more than can be in flight", sent)
	}
}

func TestQueueHasNoTimeoutAndOverflowNeverFailsOpen(t *testing.T) {
	t.Parallel()
	c := connect(t, startFake(t, admit).url, WithTimeout(time.Second))
	permits := &c.nodes[0].checks
	must(0, permits.acquire(background, maxInFlight, nil))
	queued := make(chan Outcome)
	go func() { queued <- outcome(c, Request{}) }()
	ctx, drain := context.WithCancel(background)
	go permits.acquire(ctx, maxQueued-1, nil)
	eventually(t, "a full queue", func() bool {
		permits.mu.Lock()
		defer permits.mu.Unlock()
		return permits.queued == maxQueued
	})
	expectOverload(t, c)

	drain()
	time.Sleep(1300 * time.Millisecond)
	permits.release(maxInFlight)
	equal(t, "queued check", <-queued, Admitted)
}

func expectOverload(t *testing.T, c *Client) {
	t.Helper()
	result := must(c.Check(background, Request{}))
	if result.Allowed || !errors.Is(result.Err, ErrOverloaded) {
		t.Fatalf("%+v", result)
	}
	equal(t, "status", result.Problem().Status, 503)
	equal(t, "Retry-After", result.Header.Get("Retry-After"), "1")
	equal(t, "up", c.nodes[0].isUp(), true)
}

func TestResourceExhaustionNeverFailsOpen(t *testing.T) {
	for _, cause := range []error{
		os.NewSyscallError("socket", syscall.EMFILE),
		&net.DNSError{Err: "socket: " + syscall.EMFILE.Error()},
		&net.OpError{Addr: &net.TCPAddr{IP: net.IPv4(10, 0, 0, 1)}, Err: syscall.EADDRNOTAVAIL},
	} {
		c := connect(t, dead+","+dead)
		c.nodes[0].transport.DialContext = func(context.Context, string, string) (net.Conn, error) {
			return nil, errors.Join(errNoConnection, cause)
		}
		for range c.nodes {
			expectOverload(t, c)
		}
	}
}

func TestStalledHandshakeMovesToNextNode(t *testing.T) {
	t.Parallel()
	silent := must(net.Listen("tcp", "127.0.0.1:0"))
	defer silent.Close()
	c := must(New([]string{"https://" + silent.Addr().String(), startFake(t, admit).url}))
	defer c.Close()
	for range 4 {
		equal(t, "outcome", outcome(c, Request{}), Admitted)
	}
	equal(t, "up", c.nodes[0].isUp(), false)
}

func TestErrorsTakeNodeOutOnlyIfProbeFails(t *testing.T) {
	t.Parallel()
	var count atomic.Int32
	node := startFake(t, func(w http.ResponseWriter, _ *http.Request, _ string) {
		if count.Add(1)%2 == 0 {
			panic(http.ErrAbortHandler)
		}
		w.WriteHeader(http.StatusInternalServerError)
	})
	c := connect(t, node.url)
	for range 20 {
		outcome(c, Request{})
	}
	equal(t, "checks sent", count.Load(), 20)
	eventually(t, "a probe", func() bool { return node.probes.Load() > 0 })

	node.unhealthy.Store(true)
	eventually(t, "the node to be down", func() bool {
		outcome(c, Request{})
		return !c.nodes[0].isUp()
	})
}

func TestStarvedProcessDoesNotFailOpen(t *testing.T) {
	c := connect(t, startNode(t), WithTimeout(20*time.Millisecond), WithConnectTimeout(20*time.Millisecond))
	oneProcessor(t)
	var stop atomic.Bool
	defer stop.Store(true)
	for range 4 {
		go func() {
			for !stop.Load() {
			}
		}()
	}
	runtime.Gosched()
	equal(t, "admitted", countAdmitted(checkAll(c, make([]Request, 10))), 10)
}

func TestPauseLongerThanTimeoutLeavesTimeToRead(t *testing.T) {
	t.Parallel()
	expired := make(chan time.Time, 1)
	timer := &ioTimer{timeout: 100 * time.Millisecond, onExpiry: func() { expired <- time.Now() }}
	timer.mu.Lock() // Stalls the first tick, as a suspended process would.
	timer.schedule()
	time.Sleep(300 * time.Millisecond)
	resumed := time.Now()
	timer.mu.Unlock()
	if remaining := (<-expired).Sub(resumed); remaining < 90*time.Millisecond {
		t.Errorf("expired %v after the pause", remaining)
	}
}

// failFirstDial makes the first connection attempt fail after the node has responded to another check.
func failFirstDial(c *Client) {
	transport := c.nodes[0].transport
	transport.DisableKeepAlives = true // Otherwise the waiting call would take over the other connection.
	dial := transport.DialContext
	var dialed atomic.Bool
	transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		if dialed.Swap(true) {
			return dial(ctx, network, address)
		}
		outcome(c, Request{IdempotencyKey: "other"})
		return nil, errNoConnection
	}
}

func TestUnsentCheckIsRetriedAtRespondingNode(t *testing.T) {
	t.Parallel()
	c := connect(t, startFake(t, admit).url)
	failFirstDial(c)
	equal(t, "outcome", outcome(c, Request{}), Admitted)
}

func TestFailedProbeDoesNotTakeOutRespondingNode(t *testing.T) {
	t.Parallel()
	var log logRecorder
	c := connect(t, startFake(t, admit).url, log.option())
	failFirstDial(c)
	c.probeUntilHealthy(c.nodes[0])
	equal(t, "warnings", log.count("is down"), 0)
}
