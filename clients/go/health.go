package tidegate

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

const (
	probeInterval = 250 * time.Millisecond
	probeTimeout  = time.Second
)

// health tracks whether a node should receive checks.
type health struct {
	// responses counts responses other than 5xx, to tell a silent node from a single failed request.
	responses atomic.Uint64

	mu      sync.Mutex
	cause   error         // why the node is down, or nil while it is up
	down    chan struct{} // closed while the node is down
	probing bool
}

// status returns a channel that is closed once the node is down, and the cause if it already is.
func (h *health) status() (down <-chan struct{}, cause error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.down, h.cause
}

func (n *node) isUp() bool {
	_, cause := n.health.status()
	return cause == nil
}

// markDown takes a node out of rotation until a probe succeeds.
func (c *Client) markDown(n *node, cause error) {
	h := &n.health
	h.mu.Lock()
	wasUp := h.cause == nil
	h.cause = cause
	if wasUp {
		close(h.down)
	}
	h.mu.Unlock()

	if wasUp && c.life.Err() == nil {
		// The pooled connections may be dead too, and each would cost a probe its full timeout.
		n.transport.CloseIdleConnections()
		c.warn(c.life, "node "+n.name+" is down", cause)
	}
	c.startProbing(n)
}

// startProbing checks a node's health in the background, unless that is already happening.
func (c *Client) startProbing(n *node) {
	n.health.mu.Lock()
	defer n.health.mu.Unlock()
	if !n.health.probing {
		n.health.probing = true
		go c.probeUntilHealthy(n)
	}
}

func (c *Client) probeUntilHealthy(n *node) {
	h := &n.health
	for c.life.Err() == nil && !n.removed.Load() {
		next := time.Now().Add(probeInterval)
		responsesBefore := h.responses.Load()
		phase := c.denials.phase.Load()
		err := c.probe(n)
		_, cause := h.status()
		switch {
		case err == nil, h.responses.Load() != responsesBefore:
			h.markUp()
			if cause != nil {
				c.denials.endOutage(phase)
			}
		case cause != nil || !errors.Is(err, ErrOverloaded):
			// A local error never marks a node as down. If the node is already down, the error becomes the cause,
			// so that checks stop failing open while we cannot tell whether it has recovered.
			c.markDown(n, err)
		}

		// Pausing after a success too keeps a stream of failed requests from becoming a stream of probes.
		_ = sleep(c.life, time.Until(next))
		if h.stopProbingIfUp() {
			return
		}
	}
}

func (h *health) markUp() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.cause != nil {
		h.cause = nil
		h.down = make(chan struct{})
	}
}

func (h *health) stopProbingIfUp() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.probing = h.cause != nil
	return !h.probing
}

func (c *Client) probe(n *node) error {
	ctx, cancel := context.WithCancel(c.life)
	defer cancel()
	response, err := c.roundTrip(ctx, n, call{path: "/healthz"}, &ioTimer{timeout: probeTimeout, onExpiry: cancel})
	switch {
	case err != nil && ctx.Err() != nil:
		return fmt.Errorf("%w: %s does not respond to health probes", ErrUnavailable, n.name)
	case response.status >= http.StatusInternalServerError:
		// A 4xx is accepted: a proxy that does not expose /healthz must not keep a node down forever.
		return response.failure()
	}
	return err
}
