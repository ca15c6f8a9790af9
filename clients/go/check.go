package tidegate

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"time"
)

// An Outcome classifies the result of a check.
type Outcome string

const (
	Admitted    Outcome = "admitted"    // A node has admitted the request.
	Denied      Outcome = "denied"      // A limit was exceeded.
	Unavailable Outcome = "unavailable" // No node responded, or the node's store failed.
	Invalid     Outcome = "invalid"     // The request is invalid. It never fails open.
)

// A Result is the result of checking one request.
type Result struct {
	// Allowed is whether the request may proceed: it is admitted, or fails open.
	Allowed bool
	Outcome Outcome
	// Header contains the rate limit headers to add to your response.
	Header http.Header
	// Decision is the node's decision, or nil if none was received.
	Decision *Decision
	// Err is the cause of the outcomes Unavailable and Invalid.
	Err error

	id          checkID // set if there is no decision
	reservation string
	node        *node
	receipt     string
	release     func()           // nil unless a check holds concurrency slots
	finish      func(status int) // nil unless the response's status matters
}

// customerHeaders are the headers to forward to the end user, in canonical form.
var customerHeaders = [...]string{
	"Ratelimit", "Ratelimit-Policy", "X-Ratelimit-Limit", "X-Ratelimit-Remaining", "X-Ratelimit-Reset", "Retry-After",
}

// Check allows or denies a request, and charges it if it is allowed. Concurrent checks are coalesced.
//
// If no node responds, a recent denial of an equal check still stands. A check that fails open is billed later.
//
// Denials and node failures are reported in the result. Check returns an error only if ctx is done, in which case the
// request is not allowed. With a shaper, wait for [Result.Delay] before you proceed. With a concurrency limit, call
// [Result.Release] when the work is done.
func (c *Client) Check(ctx context.Context, request Request) (Result, error) {
	return c.check(ctx, request, request.encodable(), checkID{})
}

// check makes a check. It is a retry if previous is that of an equal check, which was sent but got no decision.
func (c *Client) check(ctx context.Context, request Request, body any, previous checkID) (Result, error) {
	mode := c.failureMode(request, FailOpen)
	call, err := newCall("/v1/check", request.IdempotencyKey, body, maxBodyBytes)
	if err != nil {
		return c.conclude(ctx, Result{Err: err}, mode)
	}
	call.trace, call.id = c.traceOf(ctx, request), previous
	if !previous.sent {
		call.id = newCheckID()
	}
	if c.fake != nil {
		return c.conclude(ctx, c.decide(ctx, call), mode)
	}

	var result Result
	phase := c.denials.phase.Load()
	if call.key == "" {
		// With an idempotency key, an abandoned check keeps its slots, because a retry receives the same grant.
		call.abandoned = c.releaseAbandoned
		result = c.coalesce(ctx, call)
	} else {
		result = c.decide(ctx, call)
	}
	if result.reservation != "" {
		held := result
		result.release = sync.OnceFunc(func() { c.releaseSlots(held) })
	}

	if result.Decision != nil {
		c.denials.endOutage(phase)
		c.denials.record(call.body, result)
	} else if ctx.Err() == nil && result.isUnanswered() {
		if denial, ok := c.denials.recall(call.body); ok {
			denial.id = result.id
			c.warn(ctx, "no node responds, so recent denials stand", result.Err)
			return denial, nil
		}
	}
	result, err = c.conclude(ctx, result, mode)
	origin, receipt, wasSent := result.node, result.receipt, result.id.sent
	_, isMiddleware := body.(renewedCheck)
	switch {
	case receipt != "":
		result.finish = func(status int) { c.redeem(origin, receipt, status) }
	case result.hasFailedOpen() && isMiddleware:
		var once sync.Once
		result.finish = func(status int) { once.Do(func() { c.billLater(call, request, wasSent, status) }) }
	case result.hasFailedOpen():
		c.billLater(call, request, wasSent, http.StatusOK)
	}
	return result, err
}

// isUnanswered reports whether a check lacks a decision through the fault of the nodes.
func (r Result) isUnanswered() bool {
	return r.Decision == nil && !errors.Is(r.Err, ErrInvalid) && !errors.Is(r.Err, ErrOverloaded)
}

func (r Result) hasFailedOpen() bool { return r.Allowed && r.Outcome == Unavailable }

// Release frees the concurrency slots that a check has taken. Other limits stay charged.
// It is safe to call on any result, and more than once. Failures are retried and then logged.
func (r Result) Release() {
	if r.release != nil {
		r.release()
	}
}

func (c *Client) releaseSlots(result Result) {
	if result.reservation == "" {
		return
	}
	err := c.finalize(result.node, "/v1/refund", map[string]any{"reservation": result.reservation})
	if err != nil && !isExpired(err) {
		c.warn(c.life, "could not release a concurrency slot or reservation, so it is held until it expires", err)
	}
}

// releaseAbandoned frees the slots or cancels the reservation of a call whose caller is no longer waiting.
func (c *Client) releaseAbandoned(response rawResponse) {
	if result, ok := readResult(response); ok {
		c.releaseSlots(result)
	}
}

// Delay is how long a shaper makes the request wait.
func (r Result) Delay() time.Duration {
	if r.Decision == nil {
		return 0
	}
	return r.Decision.Delay.Duration()
}

// decide sends one check or reservation. The result has a node's decision, or only an error.
func (c *Client) decide(ctx context.Context, call call) (result Result) {
	call.checks = 1
	call.read = func(a rawResponse) (ok bool) {
		result, ok = readResult(a)
		return ok
	}
	if sent, err := c.send(ctx, call); err != nil {
		call.id.sent = call.id.sent || sent
		return Result{Err: err, id: call.id}
	}
	return result
}

// decisionBody is the response body of a check, reservation or settlement.
type decisionBody struct {
	Decision
	Reservation string `json:"reservation"`
	Receipt     string `json:"receipt"`
	Settled     bool   `json:"settled"`
}

// readResult parses a response and reports whether it contains a valid decision.
func readResult(a rawResponse) (Result, bool) {
	var body decisionBody
	if json.Unmarshal(a.body, &body) != nil || body.Limits == nil {
		return Result{}, false
	}
	result := Result{Header: http.Header{}, Decision: &body.Decision, reservation: body.Reservation, node: a.node}
	result.receipt = body.Receipt
	for _, name := range customerHeaders {
		if values := a.header[name]; values != nil {
			result.Header[name] = values
		}
	}
	if body.Allowed {
		result.Allowed, result.Outcome = true, Admitted
		return result, a.status == http.StatusOK
	}
	result.Outcome = Denied
	if body.Reason == "store_unavailable" || body.Reason == "store_recovering" || body.Reason == "overload" {
		result.Err = fmt.Errorf("%w: %s reported a store failure: %s", ErrUnavailable, a.node.name, body.Reason)
	}
	return result, a.status == http.StatusTooManyRequests
}

// conclude logs a failed check, and lets it fail open or closed.
func (c *Client) conclude(ctx context.Context, result Result, mode OnFailure) (Result, error) {
	switch {
	case result.Err == nil:
		return result, nil
	case ctx.Err() != nil:
		// A customer can cancel the context by disconnecting, which must not bypass the limit.
		return Result{}, ctx.Err()
	case errors.Is(result.Err, ErrInvalid):
		result.Outcome = Invalid
	case result.isUnanswered() && mode == FailOpen:
		result.Outcome, result.Allowed = Unavailable, true
		c.warn(ctx, "failing open: requests are not being limited", result.Err)
		return result, nil
	default:
		// The policy has already chosen to deny on store failure, so do not override it by failing open.
		result.Outcome = Unavailable
		result.Header = http.Header{"Retry-After": {cmp.Or(result.Header.Get("Retry-After"), "1")}}
	}
	c.warn(ctx, "a check is "+string(result.Outcome), result.Err)
	return result, nil
}
