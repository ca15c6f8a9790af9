package tidegate

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/netip"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	// maxInFlight caps in-flight checks per node. Other calls have a separate cap of the same size.
	maxInFlight = 64
	// maxResponseBytes is large enough for the largest batch response.
	maxResponseBytes = 16 << 20
	// linger is how long a timed-out call stays open, so that slots granted by a late response can be released.
	linger = 30 * time.Second
	// maxLingering caps lingering calls per node. It covers everything in flight when a node stalls.
	maxLingering = 2 * maxInFlight
)

// After these failures, a call was certainly not sent.
var (
	errNoConnection = errors.New("no connection")
	errClosedIdle   = errors.New("the node has closed an idle connection")
)

// A node is one server, with its connections and its health.
type node struct {
	name, base string
	transport  *http.Transport
	health     health
	// Separate semaphores keep slow calls from starving checks.
	checks, others semaphore
	lingering      atomic.Int32

	host    hostname
	ip      netip.Addr  // set if this is one of a hostname's several addresses
	removed atomic.Bool // whether ip has disappeared from DNS
}

func newNode(address string, ip netip.Addr, config *tls.Config, connectTimeout time.Duration) (*node, error) {
	n := &node{name: address, base: strings.TrimRight(address, "/")}
	n.health.down = make(chan struct{})
	socket, isUnix := strings.CutPrefix(address, "unix:")
	if isUnix && socket != "" {
		n.base = "http://localhost"
	}
	parsed, err := url.Parse(n.base)
	switch {
	case strings.ContainsAny(n.base, "?#@"):
		// The message leaves out the URL, which may have a password.
		return nil, errors.New("tidegate: a URL must not have a user, a query or a fragment")
	case err != nil || parsed.Host == "" || parsed.Scheme != "http" && parsed.Scheme != "https":
		return nil, fmt.Errorf("tidegate: %q must be a URL starting with http://, https:// or unix:", address)
	case config != nil && parsed.Scheme != "https":
		return nil, fmt.Errorf("tidegate: WithTLS needs URLs with https://, not %q", address)
	}

	if ip.IsValid() {
		n.ip, n.name = ip, fmt.Sprintf("%s (%s)", address, ip)
	} else if _, err := netip.ParseAddr(parsed.Hostname()); err != nil && !isUnix {
		n.host.name = parsed.Hostname()
	}

	plain := &net.Dialer{}
	dial := plain.DialContext
	if parsed.Scheme == "https" {
		config = cmp.Or(config.Clone(), &tls.Config{})
		config.ServerName = cmp.Or(config.ServerName, parsed.Hostname())
		config.NextProtos = nil // The transport speaks only HTTP/1.1, which costs a node the least.
		dial = (&tls.Dialer{NetDialer: plain, Config: config}).DialContext
	}
	connect := func(ctx context.Context, network, address string) (net.Conn, error) {
		if isUnix {
			network, address = "unix", socket
		} else if ip.IsValid() {
			_, port, _ := net.SplitHostPort(address) // The transport always includes a port.
			address = net.JoinHostPort(ip.String(), port)
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		timer := &ioTimer{timeout: connectTimeout, onExpiry: cancel}
		timer.start()
		defer timer.stop()

		conn, err := dial(ctx, network, address)
		switch {
		case err == nil:
			return conn, nil
		case ctx.Err() != nil:
			return nil, fmt.Errorf("%w within %v (WithConnectTimeout)", errNoConnection, connectTimeout)
		}
		return nil, fmt.Errorf("%w: %w", errNoConnection, err)
	}
	// Using a bare transport disables redirects and ignores proxy environment variables.
	n.transport = &http.Transport{
		DialContext:         connect,
		DialTLSContext:      connect,
		DisableCompression:  true,
		MaxIdleConnsPerHost: 2 * maxInFlight,
		IdleConnTimeout:     30 * time.Second, // A node closes them after 75 s; avoid racing with that.
		WriteBufferSize:     8 << 10,          // A node is fastest with a request that arrives in one piece.
	}
	return n, nil
}

// exchange sends a call to one node, and waits for the response, the timeout or cancellation.
func (c *Client) exchange(ctx context.Context, n *node, call call) (rawResponse, error) {
	down, cause := n.health.status()
	if cause != nil && call.checks > 0 {
		return rawResponse{}, fmt.Errorf("%w: %w", errNodeDown, cause)
	}
	permits := &n.others
	if call.checks > 0 {
		permits = &n.checks
	}
	count := max(call.checks, 1)
	if err := permits.acquire(ctx, count, down); errors.Is(err, errNodeDown) {
		return rawResponse{}, fmt.Errorf("%w: %s: %w", ErrUnavailable, n.name, err)
	} else if err != nil {
		return rawResponse{}, err
	}

	// The request continues after its caller cancels, because it may still acquire a slot or reveal a frozen node.
	responses := make(chan rawResponse)
	failures := make(chan error, 2) // a timeout, then the aborted request's error
	callerLeft := make(chan struct{})
	defer close(callerLeft)
	go func() {
		release := sync.OnceFunc(func() { permits.release(count) })
		response, ok := c.attempt(n, call, failures, release)
		release()
		if !ok {
			return
		}
		select {
		case responses <- response:
		case <-callerLeft:
			if call.abandoned != nil {
				call.abandoned(response)
			}
		}
	}()

	select {
	case response := <-responses:
		return response, nil
	case err := <-failures:
		return rawResponse{}, err
	case <-ctx.Done():
		return rawResponse{}, ctx.Err()
	}
}

// attempt performs a call and updates the node's health. On a timeout, it calls release and reports to failures
// immediately, but still returns a response that arrives while the call lingers.
func (c *Client) attempt(n *node, call call, failures chan<- error, release func()) (rawResponse, bool) {
	ctx, cancel := context.WithCancel(c.life)
	defer cancel()
	responsesBefore := n.health.responses.Load()
	isSilent := func() bool { return n.health.responses.Load() == responsesBefore }

	var conn activeConn
	defer conn.closeIfAbandoned()
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: conn.set, GotFirstResponseByte: conn.forget})

	timer := &ioTimer{timeout: max(c.timeout, call.minTimeout)}
	timer.onExpiry = func() {
		// Only checks and reservations are abandoned. A proxy would drop a half-closed report, settlement or refund.
		if call.checks > 0 {
			conn.abandon()
		}
		err := fmt.Errorf("%w: %s did not respond within %v (WithTimeout)", ErrUnavailable, n.name, timer.timeout)
		// Other calls, such as a large batch, can be slow on a healthy node.
		if call.checks > 0 && isSilent() {
			c.markDown(n, err)
		}
		c.startProbing(n)
		release()
		failures <- err
		n.cancelAfterLinger(ctx, cancel)
	}

	response, err := c.roundTrip(ctx, n, call, timer)
	switch {
	case ctx.Err() != nil, errors.Is(err, ErrOverloaded):
	// Neither error says anything about the node's health.
	case err != nil && !errors.Is(err, errNoConnection) && conn.wasStale():
		err = errClosedIdle
	case errors.Is(err, errNoConnection) && isSilent():
		c.markDown(n, err)
	case err != nil, response.status >= http.StatusInternalServerError:
		// A customer might be able to provoke this, so let a probe decide.
		c.startProbing(n)
	}
	if err != nil {
		failures <- err
	}
	return response, err == nil
}

// cancelAfterLinger schedules the end of a timed-out call, or ends it now if too many are lingering.
func (n *node) cancelAfterLinger(ctx context.Context, cancel func()) {
	if n.lingering.Add(1) > maxLingering {
		cancel()
	}
	timer := time.AfterFunc(linger, cancel)
	context.AfterFunc(ctx, func() {
		timer.Stop()
		n.lingering.Add(-1)
	})
}

// roundTrip runs timer from when the request is written until the response has been read.
func (c *Client) roundTrip(ctx context.Context, n *node, call call, timer *ioTimer) (rawResponse, error) {
	defer timer.stop()
	// WroteRequest would be too late: writing a large body to a frozen node blocks.
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{WroteHeaders: timer.start})

	response, err := n.do(ctx, call, c.token, c.checkToken)
	switch {
	case err == nil:
		if response.status < http.StatusInternalServerError {
			n.health.responses.Add(1)
		}
		return response, nil
	case isResourceExhaustion(err):
		return rawResponse{}, fmt.Errorf("%w: %w", ErrOverloaded, err)
	}
	return rawResponse{}, fmt.Errorf("%w: %s: %w", ErrUnavailable, n.name, err)
}

// isResourceExhaustion reports whether this host has run out of file descriptors, memory or ephemeral ports.
func isResourceExhaustion(err error) bool {
	var lookup *net.DNSError
	isLookup := errors.As(err, &lookup) // It keeps only the text of its cause.
	for _, errno := range []error{syscall.EMFILE, syscall.ENFILE, syscall.ENOBUFS, syscall.ENOMEM} {
		if errors.Is(err, errno) || isLookup && strings.Contains(lookup.Err, errno.Error()) {
			return true
		}
	}

	var dial *net.OpError
	if !errors.Is(err, syscall.EADDRNOTAVAIL) || !errors.As(err, &dial) {
		return false
	}
	// For an IPv6 destination, this error usually just means that IPv6 is disabled.
	destination, ok := dial.Addr.(*net.TCPAddr)
	return ok && destination.IP.To4() != nil
}

func (n *node) do(ctx context.Context, call call, token, checkToken string) (rawResponse, error) {
	method := http.MethodPost
	if call.body == nil {
		method = http.MethodGet
	}
	request, err := http.NewRequestWithContext(ctx, method, n.base+call.path, bytes.NewReader(call.body))
	if err != nil {
		return rawResponse{}, err
	}
	request.Header.Set("Content-Type", "application/json")
	if token != "" {
		request.Header.Set("Authorization", "Bearer "+token)
	}
	if checkToken != "" {
		request.Header.Set("Tidegate-Check-Token", checkToken)
	}
	call.trace.addTo(request.Header)
	call.id.addTo(request.Header)
	if call.key != "" {
		request.Header.Set("Idempotency-Key", call.key)
		// With this header, net/http would repeat a POST that was sent, if it could read the body again.
		request.GetBody = nil
	}
	response, err := n.transport.RoundTrip(request)
	if err != nil {
		return rawResponse{}, err
	}
	defer response.Body.Close()
	var body bytes.Buffer
	body.Grow(int(min(response.ContentLength, 64<<10)) + bytes.MinRead)
	_, err = body.ReadFrom(io.LimitReader(response.Body, maxResponseBytes))
	return rawResponse{response.StatusCode, response.Header, body.Bytes(), n}, err
}
