package tidegate

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"time"
)

// resetPatience is the shortest deadline of a reset. A node takes a second to lift a ban.
const resetPatience = 3 * time.Second

// Batch decides 1 to 1,000 requests in one call, and returns their decisions in order. It never fails open.
// A mistake in one request makes the batch invalid, and so does an idempotency key.
func (c *Client) Batch(ctx context.Context, requests []Request) ([]Decision, error) {
	checks := make([]Request, len(requests))
	for i, request := range requests {
		if request.IdempotencyKey != "" {
			return nil, fmt.Errorf("%w: a batch takes no IdempotencyKey: use Check", ErrInvalid)
		}
		if err := request.validate(); err != nil {
			return nil, err
		}
		checks[i] = request.encodable()
	}
	call, err := newCall("/v1/check/batch", "", map[string]any{"checks": checks}, batchBytesMax)
	if err != nil {
		return nil, err
	}
	type batch struct{ Results []Decision }
	body, err := query(ctx, c, call, func(b batch) bool { return len(b.Results) == len(checks) })
	return body.Results, err
}

// Usage returns what the caller with these attributes has used. It charges nothing.
func (c *Client) Usage(ctx context.Context, attributes Attributes) (Usage, error) {
	values := url.Values{}
	for name, value := range attributes {
		values.Set(name, value)
	}
	path := "/v1/usage?" + values.Encode()
	if len(path) > 3*bodyBytesMax { // Percent-encoding may triple the attributes of a valid check.
		return Usage{}, errTooLong
	}
	return query(ctx, c, call{path: path}, func(u Usage) bool { return u.Policies != nil })
}

// Report counts use that has happened, also beyond the limit. The decision shows whether there is room for more.
// It needs [WithToken]. Set the cost to 0 if a check has counted the request already.
func (c *Client) Report(ctx context.Context, request Request) (Decision, error) {
	call, err := newCall("/v1/report", request.IdempotencyKey, request.encodable(), bodyBytesMax)
	if err != nil {
		return Decision{}, err
	}
	return query(ctx, c, call, func(d Decision) bool { return d.Limits != nil })
}

// Reset clears one limit of one caller, such as after a good login. It needs [WithToken].
// The name of the policy may be empty, unless several could be meant.
func (c *Client) Reset(ctx context.Context, attributes Attributes, limit, policy string) error {
	call, err := newCall("/v1/reset", "", struct {
		Request
		Limit  string `json:"limit"`
		Policy string `json:"policy,omitempty"`
	}{Request{Attributes: attributes}.encodable(), limit, policy}, bodyBytesMax)
	if err != nil {
		return err
	}
	call.patience = resetPatience
	type reset struct{ Limit string }
	_, err = query(ctx, c, call, func(r reset) bool { return r.Limit != "" })
	var problem *NodeError
	if errors.As(err, &problem) && problem.Status == http.StatusNotFound {
		return fmt.Errorf("%w: %w", ErrInvalid, problem) // No limit has this name, and identifies this caller.
	}
	return err
}

// query makes a call that decides no single request. It returns the body of the answer, if valid accepts that.
func query[T any](ctx context.Context, c *Client, call call, valid func(T) bool) (T, error) {
	var body, none T
	call.patience = max(call.patience, patience)
	call.read = func(a answer) bool { return a.decode(&body) && valid(body) }
	if err := c.send(ctx, call); err != nil {
		return none, err
	}
	return body, nil
}
