package tidegate

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/http"
	"strings"
)

// A MiddlewareOption configures [Client.Middleware].
//
// Callbacks should match on their route argument, which is normalized, rather than on r.URL.Path.
type MiddlewareOption func(*middleware)

type middleware struct {
	header    string
	ipHeader  string
	proxies   proxySet
	key       func(*http.Request) Attributes
	cost      func(*http.Request, string) int64
	skip      func(*http.Request, string) bool
	onFailure func(*http.Request, string) OnFailure
	deny      func(http.ResponseWriter, *http.Request, Result)
}

// KeyHeader reads the api_key attribute from a header, such as "X-API-Key". Duplicate headers are rejected with a 400.
func KeyHeader(name string) MiddlewareOption { return func(m *middleware) { m.header = name } }

// KeyFunc adds the attributes that identify the caller. They may replace route, method and ip.
// An empty value counts as absent.
func KeyFunc(key func(r *http.Request) Attributes) MiddlewareOption {
	return func(m *middleware) { m.key = key }
}

// CostFunc sets the cost of each request, from 0 to 2^53 - 1. The default is 1.
func CostFunc(cost func(r *http.Request, route string) int64) MiddlewareOption {
	return func(m *middleware) { m.cost = cost }
}

// SkipFunc exempts requests from rate limiting.
func SkipFunc(skip func(r *http.Request, route string) bool) MiddlewareOption {
	return func(m *middleware) { m.skip = skip }
}

// OnFailureFunc lets each request fail open or closed. Zero means the client's setting.
func OnFailureFunc(choose func(r *http.Request, route string) OnFailure) MiddlewareOption {
	return func(m *middleware) { m.onFailure = choose }
}

// DenyFunc replaces the default [Result.Problem] response to requests that are not allowed. It is called with the rate
// limit headers already set, and for gRPC calls too.
func DenyFunc(deny func(w http.ResponseWriter, r *http.Request, result Result)) MiddlewareOption {
	return func(m *middleware) { m.deny = deny }
}

// FromContext returns the result that the middleware stored in an allowed request's context.
func FromContext(ctx context.Context) (Result, bool) {
	if innermost := passFrom(ctx); innermost != nil {
		return innermost.result, true
	}
	return Result{}, false
}

// Middleware returns middleware that checks each request using the route, method and ip attributes. It sets the rate
// limit headers and responds with a [Problem] if the request is not allowed. A gRPC call gets a gRPC status instead.
//
// Concurrency slots are held until the handler has returned or panicked, and any connection that it hijacked is closed.
// They are renewed in the background, and expire within 45 seconds if this process dies.
//
// A request is charged once if it passes the middleware again with the same key, or other middleware of this client that
// would send the same check.
func (c *Client) Middleware(options ...MiddlewareOption) func(http.Handler) http.Handler {
	m := &middleware{deny: func(w http.ResponseWriter, r *http.Request, result Result) {
		reject(w, r, result.Problem(), result.Decision)
	}}
	for _, option := range options {
		option(m)
	}
	return func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { m.serve(c, next, w, r) })
	}
}

func (m *middleware) serve(c *Client, next http.Handler, w http.ResponseWriter, r *http.Request) {
	route, ok := routeOf(r)
	switch {
	case !ok:
		reject(w, r, newProblem(http.StatusBadRequest, "The path is ambiguous."), nil)
		return
	case m.skip != nil && m.skip(r, route):
		next.ServeHTTP(w, r)
		return
	case len(r.Header.Values(m.header)) > 1:
		// The service might authenticate one value, while the limit counts the other.
		reject(w, r, newProblem(http.StatusBadRequest, "The header "+m.header+" is given twice."), nil)
		return
	}

	caller := m.identify(r)
	request, err := m.describe(c, r, route, caller)
	if err != nil {
		c.warn(r.Context(), "rejected a request with a malformed client address", err)
		reject(w, r, newProblem(http.StatusBadRequest, "The client address is malformed."), nil)
		return
	}

	this := &pass{middleware: m, client: c, route: route, caller: caller, request: request, outer: passFrom(r.Context())}
	if this.reuse() {
		// The outer middleware holds the slots, and has set the headers.
		next.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), passKey{}, this)))
		return
	}

	result, err := c.check(r.Context(), request, renewedCheck{request, slotTTL}, checkID{})
	if result.reservation != "" {
		slot := c.holdSlot(result)
		defer slot.drop()
		w, result.release = slot.watchHijack(w), slot.release
	}
	statusIfUnwritten := http.StatusInternalServerError // The handler has panicked.
	if result.finish != nil {
		watched := &statusWriter{forwardingWriter: forwardingWriter{w}}
		defer func() { result.finish(cmp.Or(watched.status, statusIfUnwritten)) }()
		w = watched
	}
	if err == nil && result.Allowed {
		err = sleep(r.Context(), result.Delay())
	}
	if err != nil {
		// The customer may still be reading, and net/http would default to a 200.
		w.Header().Set("Retry-After", "1")
		reject(w, r, Result{Outcome: Unavailable}.Problem(), nil)
		return
	}
	maps.Copy(w.Header(), result.Header)
	if result.Allowed {
		this.result = result
		next.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), passKey{}, this)))
		statusIfUnwritten = http.StatusOK
	} else {
		m.deny(w, r, result)
	}
}

// identify returns the attributes from KeyHeader and KeyFunc.
func (m *middleware) identify(r *http.Request) Attributes {
	attributes := Attributes{}
	if key := r.Header.Get(m.header); key != "" {
		attributes["api_key"] = key
	}
	if m.key != nil {
		for name, value := range m.key(r) {
			if value != "" {
				attributes[name] = value
			}
		}
	}
	return attributes
}

func (m *middleware) describe(c *Client, r *http.Request, route string, caller Attributes) (Request, error) {
	attributes := Attributes{"route": route, "method": strings.ToUpper(r.Method)}
	maps.Copy(attributes, caller)
	ip, err := m.resolveIP(c, r, attributes["ip"])
	if err != nil {
		return Request{}, err
	}
	if ip != "" {
		attributes["ip"] = ip
	}

	request := Request{Attributes: attributes, Cost: Cost(1)}
	request.Traceparent, request.RequestID = r.Header.Get("Traceparent"), r.Header.Get("X-Request-Id")
	if m.cost != nil {
		*request.Cost = m.cost(r, attributes["route"])
	}
	if m.onFailure != nil {
		request.OnFailure = m.onFailure(r, attributes["route"])
	}
	return request, nil
}

// resolveIP returns the ip attribute, or "" if the transport has no addresses. A value from KeyFunc takes precedence.
func (m *middleware) resolveIP(c *Client, r *http.Request, override string) (string, error) {
	if override != "" {
		address, err := parseAddress(override)
		return address.String(), err
	}

	address, ignoredHeader, err := m.proxies.clientAddress(r, m.ipHeader)
	if err != nil {
		return "", err
	}
	if ignoredHeader != "" {
		c.warn(r.Context(), "ignoring "+ignoredHeader+": if the peer is your proxy, add it to TrustedProxies",
			fmt.Errorf("peer %q is not trusted", r.RemoteAddr))
	}
	if !address.IsValid() {
		c.warn(r.Context(), `a request has no client address: behind a Unix socket, set TrustedProxies("unix")`,
			fmt.Errorf("peer %q has no IP address", r.RemoteAddr))
		return "", nil
	}
	return address.String(), nil
}
