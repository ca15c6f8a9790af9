// Package tidegate is the Go client for the Tidegate rate limiter.
//
// Create one [Client] and reuse it. Use [Client.Middleware] to limit a net/http server and [Client.Check] for anything
// else. [Client.Acquire] waits for quota, and [Client.Reserve] handles costs that are not known up front.
//
// By default, a check is allowed if no node responds within 1 s, and billed once a node is back. See [WithTimeout] and
// [WithOnFailure]. To test your application without a node, use [NewFake].
package tidegate

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// warningInterval throttles repeated warnings, so that an outage cannot flood the log.
const warningInterval = 10 * time.Second

// A Client calls the nodes of one region. It is safe for concurrent use.
type Client struct {
	timeout        time.Duration
	connectTimeout time.Duration
	closeTimeout   time.Duration
	onFailure      *OnFailure // nil unless the application has chosen
	token          string
	checkToken     string
	tls            *tls.Config
	logger         *slog.Logger
	activeSpan     func(context.Context) string
	fake           *Fake // responds instead of the nodes, if set
	lookup         func(ctx context.Context, network, host string) ([]netip.Addr, error)

	nodes []*node // one for each URL; see currentNodes
	turn  atomic.Uint32
	life  context.Context // ends at Close
	end   context.CancelFunc

	backlog  backlog
	denials  denials
	unbilled unbilled
	refunds  atomic.Int32 // the refunds of free requests that are in flight

	mu        sync.Mutex
	gathering *group
	warned    map[string]time.Time
}

// An Option is a setting for [New].
type Option func(*Client)

// WithTimeout sets how long a node may take to respond, counted from when the request is written. The default of 1 s
// covers a node's own deadline plus a limit's wait of 500 ms. Queueing and delays in this process do not count.
func WithTimeout(timeout time.Duration) Option { return func(c *Client) { c.timeout = timeout } }

// WithConnectTimeout bounds DNS resolution and the TCP and TLS handshakes for each node. The default is 500 ms.
func WithConnectTimeout(timeout time.Duration) Option {
	return func(c *Client) { c.connectTimeout = timeout }
}

// WithOnFailure sets the behavior when no node is available. By default, checks fail open, while [Client.Reserve] and
// [Client.Acquire] fail closed. This option applies to all three.
func WithOnFailure(mode OnFailure) Option { return func(c *Client) { c.onFailure = &mode } }

// WithTraceparent makes the node's spans children of your application's. The function returns the W3C traceparent of
// the span that is active in ctx. If it returns "", [Request.Traceparent] applies.
func WithTraceparent(of func(ctx context.Context) string) Option {
	return func(c *Client) { c.activeSpan = of }
}

// WithToken sets the service token, which is required for reports, resets and per-request limits.
func WithToken(token string) Option { return func(c *Client) { c.token = strings.TrimSpace(token) } }

// WithCheckToken sets the check token, which is required if the nodes set listen.check_token_file.
func WithCheckToken(token string) Option {
	return func(c *Client) { c.checkToken = strings.TrimSpace(token) }
}

// WithTLS sets the CAs and client certificate for https URLs.
func WithTLS(config *tls.Config) Option { return func(c *Client) { c.tls = config } }

// WithLogger sets the logger for failures. The default is [slog.Default].
func WithLogger(logger *slog.Logger) Option { return func(c *Client) { c.logger = logger } }

// New returns a client for the nodes at urls: "http://…", "https://…" or "unix:PATH". It does not connect yet.
// Without urls, it reads a comma-separated list from the environment variable TIDEGATE_URL.
func New(urls []string, options ...Option) (*Client, error) {
	c := &Client{
		timeout:        time.Second,
		connectTimeout: 500 * time.Millisecond,
		closeTimeout:   5 * time.Second,
		lookup:         net.DefaultResolver.LookupNetIP,
		warned:         map[string]time.Time{},
	}
	for _, option := range options {
		option(c)
	}
	if len(urls) == 0 {
		urls = splitURLs(os.Getenv("TIDEGATE_URL"))
	}
	switch {
	case len(urls) == 0:
		return nil, errors.New(`tidegate: no URL: name a node, such as "http://127.0.0.1:8080", or set TIDEGATE_URL`)
	case c.timeout < time.Millisecond || c.timeout > 24*time.Hour:
		return nil, errors.New("tidegate: WithTimeout needs 1 ms to 24 h, such as time.Second")
	case c.connectTimeout < time.Millisecond || c.connectTimeout > 24*time.Hour:
		return nil, errors.New("tidegate: WithConnectTimeout needs 1 ms to 24 h, such as 500*time.Millisecond")
	case c.onFailure != nil && *c.onFailure != FailOpen && *c.onFailure != FailClosed:
		return nil, errors.New("tidegate: WithOnFailure needs FailOpen or FailClosed")
	case !printable(c.token):
		return nil, errors.New("tidegate: WithToken needs one line of printable ASCII")
	case !printable(c.checkToken):
		return nil, errors.New("tidegate: WithCheckToken needs one line of printable ASCII")
	}
	for _, url := range urls {
		n, err := newNode(url, netip.Addr{}, c.tls, c.connectTimeout)
		if err != nil {
			return nil, err
		}
		c.nodes = append(c.nodes, n)
	}
	c.unbilled.logger = c.logger
	c.life, c.end = context.WithCancel(context.Background())
	return c, nil
}

func splitURLs(list string) (urls []string) {
	for _, url := range strings.Split(list, ",") {
		if url = strings.TrimSpace(url); url != "" {
			urls = append(urls, url)
		}
	}
	return urls
}

// failureMode returns the first mode that is set: the request's, the client's or the method's default.
func (c *Client) failureMode(request Request, fallback OnFailure) OnFailure {
	return cmp.Or(request.OnFailure, *cmp.Or(c.onFailure, &fallback))
}

// Close delivers the checks that have failed open, for at most 5 s, and logs any that remain. It then cancels in-flight
// calls and releases the client's connections and goroutines. Later calls behave as if no node were available, so shut
// down your server and settle all reservations first.
func (c *Client) Close() {
	delivered := c.backlog.close()
	deadline := time.AfterFunc(c.closeTimeout, c.end)
	<-delivered
	deadline.Stop()
	c.end()
	c.unbilled.flush()
	for _, n := range slices.Concat(c.nodes, c.currentNodes()) {
		n.transport.CloseIdleConnections()
	}
}

func (c *Client) warn(ctx context.Context, message string, err error) {
	c.mu.Lock()
	due := time.Since(c.warned[message]) >= warningInterval
	if due {
		c.warned[message] = time.Now()
	}
	c.mu.Unlock()
	if due {
		cmp.Or(c.logger, slog.Default()).WarnContext(ctx, "tidegate: "+message, "error", err)
	}
}

func printable(text string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool { return r < ' ' || r > '~' })
}
