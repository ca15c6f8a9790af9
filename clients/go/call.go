package tidegate

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"
	"unicode/utf8"
)

const (
	maxBodyBytes  = 16 << 10
	maxBatchBytes = 1 << 20
	// minCallTimeout is the minimum timeout for calls other than checks.
	minCallTimeout = time.Second
)

// A call is one HTTP request to a node: a POST if it has a body, otherwise a GET.
type call struct {
	path, key string
	body      []byte
	trace     trace
	id        checkID // zero unless the call is a check
	// checks is the number of checks in the call. If it is zero, nodes marked down are tried as a last resort.
	checks int
	// minTimeout extends the client's timeout for this call.
	minTimeout time.Duration
	// first is the node to try first. Nil means round robin.
	first *node
	// read parses the response. It returns false for anything unexpected, such as a proxy's error page.
	read func(rawResponse) bool
	// abandoned, if non-nil, receives a response that arrives after the caller has stopped waiting.
	abandoned func(rawResponse)
}

type rawResponse struct {
	status int
	header http.Header
	body   []byte
	node   *node
}

// newCall validates and encodes a body, so that invalid input is not mistaken for a node failure.
func newCall(path, key string, body any, maxBytes int) (call, error) {
	if request, ok := body.(interface{ validate() error }); ok {
		if err := request.validate(); err != nil {
			return call{}, err
		}
	}
	encoded, _ := json.Marshal(body) // Strings and whole numbers cannot fail.
	if len(encoded) > maxBytes {
		return call{}, fmt.Errorf("%w: the maximum is %d KiB", errTooLong, maxBytes>>10)
	}
	if len(key) > 255 || !printable(key) {
		return call{}, fmt.Errorf("%w: IdempotencyKey may have up to 255 printable ASCII characters", ErrInvalid)
	}
	return call{path: path, key: key, body: encoded}, nil
}

// validate rejects invalid UTF-8, which the JSON encoder would replace with U+FFFD, merging distinct callers.
func (r Request) validate() error {
	for name, value := range r.Attributes {
		if !utf8.ValidString(value) {
			return fmt.Errorf("%w, but %q is not", errNotUTF8, name)
		}
	}
	return nil
}

// encodable replaces nil attributes, which would be encoded as null.
func (r Request) encodable() Request {
	if r.Attributes == nil {
		r.Attributes = Attributes{}
	}
	return r
}

// decode unmarshals a 200 response into value and reports whether it succeeded.
func (a rawResponse) decode(value any) bool {
	return a.status == http.StatusOK && json.Unmarshal(a.body, value) == nil
}

// failure converts an unexpected response to an error.
func (a rawResponse) failure() error {
	problem := &NodeError{}
	isProblem := strings.HasPrefix(a.header.Get("Content-Type"), problemType)
	if !isProblem || json.Unmarshal(a.body, problem) != nil || problem.Detail == "" {
		return fmt.Errorf("%w: unexpected response from %s: %d %.120q", ErrUnavailable, a.node.name, a.status, a.body)
	}
	problem.Status = a.status
	switch a.status {
	case 400, 401, 403, 409, 413, 422:
		return fmt.Errorf("%w: %w", ErrInvalid, problem)
	}
	return fmt.Errorf("%w: %s: %w", ErrUnavailable, a.node.name, problem)
}

// send sends a call using round robin with failover. It returns ctx.Err() if ctx is done first.
// A check that gets no decision is retried once on another node, because failing open would bypass its limits.
// sent is false only if no attempt can have reached a node.
func (c *Client) send(ctx context.Context, call call) (sent bool, failure error) {
	if err := ctx.Err(); err != nil {
		return false, err
	}
	if c.life.Err() != nil {
		return false, fmt.Errorf("%w: the client is closed", ErrUnavailable)
	}
	if c.fake != nil {
		return true, c.fake.respond(call)
	}

	canRetry := call.checks > 0
	for candidates := c.failoverOrder(call); len(candidates) > 0; {
		// Choose afresh each time, because a node may have recovered while the call was queued for another.
		next := max(0, slices.IndexFunc(candidates, (*node).isUp))
		n := candidates[next]
		candidates = slices.Delete(candidates, next, next+1)
		responsesBefore := n.health.responses.Load()
		response, err := c.exchange(ctx, n, call)
		if err == nil && !call.read(response) {
			err = response.failure()
		}
		if err != nil && ctx.Err() != nil {
			return true, ctx.Err()
		}
		if errors.Is(err, errClosedIdle) {
			candidates = slices.Insert(candidates, next, n) // This ends, since each try uses up a pooled connection.
			continue
		}
		if err != nil {
			// The call may have started before the addresses behind its hostname were known.
			candidates = append(candidates, c.resolved(n)...)
		}
		if errors.Is(err, errQueueFull) {
			return sent, err
		}
		// A call that was sent may have been charged, so each retry risks a duplicate.
		if !errors.Is(err, errNoConnection) && !errors.Is(err, errNodeDown) {
			sent, call.id.sent = true, true
			nodeFailed := errors.Is(err, ErrUnavailable) && !errors.Is(err, ErrOverloaded)
			if !canRetry || !nodeFailed || !slices.ContainsFunc(candidates, (*node).isUp) {
				return sent, err
			}
			// An attempt by name may have reached any of the addresses, so it does not use up the retry.
			canRetry = len(c.resolved(n)) > 0
			c.warn(ctx, "retrying on another node", err)
			continue
		}

		// Another node's outage must not turn local overload into failing open.
		if !errors.Is(failure, ErrOverloaded) {
			failure = err
		}
		// A node that has recovered, or is responding on its other connections, gets another try.
		isResponding := n.health.responses.Load() != responsesBefore
		if n.isUp() && (isResponding || errors.Is(err, errNodeDown)) {
			candidates = append(candidates, n)
		}
	}
	return sent, failure
}

// failoverOrder returns all nodes, starting with the one that the call should try first.
func (c *Client) failoverOrder(call call) []*node {
	nodes := c.currentNodes()
	first := slices.Index(nodes, call.first)
	if first < 0 {
		first = int(c.turn.Add(1) % uint32(len(nodes)))
	}
	return slices.Concat(nodes[first:], nodes[:first])
}
