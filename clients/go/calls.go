package tidegate

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"time"
)

// minResetTimeout allows for the second that a node takes to lift a ban.
const minResetTimeout = 3 * time.Second

// Batch checks 1 to 1,000 requests in one call and returns their decisions in order. It never fails open. The whole
// batch is rejected if any request is invalid or has an idempotency key.
func (c *Client) Batch(ctx context.Context, requests []Request) ([]Decision, error) {
	checks := make([]Request, len(requests))
	for i, request := range requests {
		if request.IdempotencyKey != "" {
			return nil, fmt.Errorf("%w: Batch does not support IdempotencyKey: use Check", ErrInvalid)
		}
		if err := request.validate(); err != nil {
			return nil, err
		}
		checks[i] = request.encodable()
	}
	call, err := newCall("/v1/check/batch", "", map[string]any{"checks": checks}, maxBatchBytes)
	if err != nil {
		return nil, err
	}
	type batch struct{ Results []Decision }
	body, err := query(ctx, c, call, func(b batch) bool { return len(b.Results) == len(checks) })
	return body.Results, err
}

// Usage returns a caller's current usage without charging anything.
func (c *Client) Usage(ctx context.Context, attributes Attributes) (Usage, error) {
	values := url.Values{}
	for name, value := range attributes {
		values.Set(name, value)
	}
	path := "/v1/usage?" + values.Encode()
	if len(path) > 3*maxBodyBytes { // Percent-encoding may triple the attributes of a valid check.
		return Usage{}, errTooLong
	}
	return query(ctx, c, call{path: path}, func(u Usage) bool { return u.Policies != nil })
}

// Report records usage after the fact, even if it exceeds the limit. The decision shows whether any quota remains. It
// requires [WithToken]. Set the cost to 0 if a check has already counted the request.
func (c *Client) Report(ctx context.Context, request Request) (Decision, error) {
	call, err := newCall("/v1/report", request.IdempotencyKey, request.encodable(), maxBodyBytes)
	if err != nil {
		return Decision{}, err
	}
	call.trace = c.traceOf(ctx, request)
	return query(ctx, c, call, func(d Decision) bool { return d.Limits != nil })
}

// Reset clears a caller's usage of one limit, for example after a successful login. It requires [WithToken]. The policy
// may be empty if the limit name is unambiguous.
func (c *Client) Reset(ctx context.Context, attributes Attributes, limit, policy string) error {
	call, err := newCall("/v1/reset", "", struct {
		Request
		Limit  string `json:"limit"`
		Policy string `json:"policy,omitempty"`
	}{Request{Attributes: attributes}.encodable(), limit, policy}, maxBodyBytes)
	if err != nil {
		return err
	}
	call.minTimeout = minResetTimeout
	type reset struct{ Limit string }
	_, err = query(ctx, c, call, func(r reset) bool { return r.Limit != "" })
	var problem *NodeError
	if errors.As(err, &problem) && problem.Status == http.StatusNotFound {
		return fmt.Errorf("%w: %w", ErrInvalid, problem) // No limit with this name applies to the caller.
	}
	return err
}

// query sends a call other than a check, and returns the decoded response if it satisfies valid.
func query[T any](ctx context.Context, c *Client, call call, valid func(T) bool) (T, error) {
	var body, none T
	call.minTimeout = max(call.minTimeout, minCallTimeout)
	call.read = func(a rawResponse) bool { return a.decode(&body) && valid(body) }
	if _, err := c.send(ctx, call); err != nil {
		return none, err
	}
	return body, nil
}
