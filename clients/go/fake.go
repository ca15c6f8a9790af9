package tidegate

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"
)

const maxFakeChecks = 10_000

// A Fake is a test double for a region's nodes. Give its Client to the code under test, which then uses no network.
// It admits everything until told otherwise, keeps no usage, and is safe for concurrent use.
type Fake struct {
	*Client

	mu       sync.Mutex
	decision *Decision // nil while unavailable
	checks   []Request
}

// NewFake returns a test double, which need not be closed. It panics if an option is invalid.
func NewFake(options ...Option) *Fake {
	f := &Fake{}
	client, err := New([]string{"unix:fake"}, append(slices.Clip(options), func(c *Client) { c.fake, c.tls = f, nil })...)
	if err != nil {
		panic(err)
	}
	f.Client = client
	f.Admit()
	return f
}

// Admit allows all further checks.
func (f *Fake) Admit() { f.set(&Decision{Allowed: true, Limits: []LimitState{}}) }

// Deny denies all further checks in the name of a limit. If retryAfter is 0, the caller is blocked.
func (f *Fake) Deny(limit string, retryAfter time.Duration) {
	wait := Millis((retryAfter + time.Millisecond - 1).Milliseconds())
	decision := &Decision{Reason: "blocked", Limit: limit, Limits: []LimitState{}}
	if wait > 0 {
		decision.Reason, decision.RetryAfter, decision.ResetAfter = "limit", wait, wait
	}
	f.set(decision)
}

// Unavailable makes all further calls fail open or closed, as if no node responded. Earlier denials do not stand.
func (f *Fake) Unavailable() { f.set(nil) }

// Checks returns the latest 10,000 checks and reservations, oldest first.
func (f *Fake) Checks() []Request {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.checks)
}

func (f *Fake) set(decision *Decision) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.decision = decision
}

// respond takes the place of sending a call.
func (f *Fake) respond(call call) error {
	var body struct {
		Request
		Checks []Request
	}
	_ = json.Unmarshal(call.body, &body) // The client has encoded it, unless there is none.
	if call.checks > 0 {
		body.IdempotencyKey, body.Traceparent, body.RequestID = call.key, call.trace.parent, call.trace.requestID
		body.Checks = []Request{body.Request}
	}
	f.mu.Lock()
	f.checks = append(f.checks, body.Checks...)
	f.checks = f.checks[max(len(f.checks)-maxFakeChecks, 0):]
	decision := f.decision
	f.mu.Unlock()
	if decision == nil {
		return fmt.Errorf("%w: the fake is unavailable", ErrUnavailable)
	}

	response := rawResponse{status: http.StatusOK, header: http.Header{}, node: f.nodes[0]}
	if call.checks > 0 && !decision.Allowed {
		response.status = http.StatusTooManyRequests
	}
	if decision.RetryAfter > 0 {
		response.header.Set("Retry-After", fmt.Sprint((decision.RetryAfter+999)/1000))
	}
	var reply any = decision
	switch {
	case call.body == nil:
		reply = Usage{Policies: []PolicyUsage{}}
	case call.path == "/v1/reset":
		reply = map[string]string{"limit": "fake"}
	case call.path == "/v1/check/batch":
		results := make([]*Decision, len(body.Checks))
		for i := range results {
			results[i] = decision
		}
		reply = map[string]any{"results": results}
	}
	response.body, _ = json.Marshal(reply) // Strings and whole numbers cannot fail.
	call.read(response)
	return nil
}
