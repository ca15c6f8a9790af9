package tidegate

import (
	"bufio"
	"context"
	"errors"
	"net"
	"net/http"
	"runtime"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// slotTTL is how long the middleware's concurrency slots outlive this process.
	slotTTL Millis = 45_000
	// maxReleaseWait bounds how long releasing a concurrency slot may delay the end of a response.
	maxReleaseWait = 100 * time.Millisecond
)

// renewedCheck is the body of the middleware's checks.
type renewedCheck struct {
	Request
	SlotTTL Millis `json:"slot_ttl_ms"`
}

// A slot holds the concurrency slots of one request, for its handler and for any connection that it hijacks.
type slot struct {
	release func()
	holders atomic.Int32
}

// holdSlot renews the slots of a check until they are released. The caller is the first holder.
func (c *Client) holdSlot(result Result) *slot {
	s := &scope{client: c, node: result.node, hold: shortestHold(result.Decision, slotTTL), token: result.reservation}
	renewal, stop := context.WithCancel(c.life)
	s.stopRenewal = stop
	// Most requests end before the first renewal, and so need no goroutine.
	timer := time.AfterFunc(s.hold/3, func() { s.renew(renewal, 0) })

	held := &slot{release: sync.OnceFunc(func() {
		timer.Stop()
		stop()
		s.settling.Lock() // A renewal in flight has the newest token.
		defer s.settling.Unlock()
		s.mu.Lock()
		s.ended, result.reservation = true, s.token
		s.mu.Unlock()
		c.releaseSlots(result)
	})}
	held.holders.Store(1)
	return held
}

// drop removes a holder. The last one waits briefly for the release, so that the customer's next request finds the
// slot free. If the node is slow, the release continues in the background.
func (s *slot) drop() {
	if s.holders.Add(-1) > 0 {
		return
	}
	wait, done := context.WithTimeout(context.Background(), maxReleaseWait)
	go func() {
		defer done()
		s.release()
	}()
	<-wait.Done()
}

// watchHijack returns a writer whose hijacked connection holds the slot, or w itself if it cannot be hijacked.
func (s *slot) watchHijack(w http.ResponseWriter) http.ResponseWriter {
	for inner := w; ; {
		switch writer := inner.(type) {
		case http.Hijacker:
			return &slotWriter{forwardingWriter{w}, s}
		case interface{ Unwrap() http.ResponseWriter }:
			inner = writer.Unwrap()
		default:
			return w
		}
	}
}

// A slotWriter makes a hijacked connection hold its slot.
type slotWriter struct {
	forwardingWriter
	slot *slot
}

func (w *slotWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	conn, buffers, err := http.NewResponseController(w.ResponseWriter).Hijack()
	if err != nil {
		return nil, nil, err
	}
	w.slot.holders.Add(1)
	held := &slotConn{conn, sync.OnceFunc(w.slot.drop)}
	// The runtime closes a leaked connection without calling Close.
	runtime.SetFinalizer(held, func(leaked *slotConn) { go leaked.drop() })
	return held, buffers, nil
}

// A slotConn is a hijacked connection, which holds a slot until it is closed.
type slotConn struct {
	net.Conn
	drop func()
}

func (c *slotConn) Close() error {
	defer c.drop()
	return c.Conn.Close()
}

// CloseWrite lets proxies pass on a half-close.
func (c *slotConn) CloseWrite() error {
	if conn, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return conn.CloseWrite()
	}
	return errors.ErrUnsupported
}

// NetConn returns the underlying connection, as tls.Conn does.
func (c *slotConn) NetConn() net.Conn { return c.Conn }
