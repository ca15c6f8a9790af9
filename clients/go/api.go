package tidegate

import "time"

// Attributes describe a request. Policies match them, and identify the caller by them.
type Attributes map[string]string

// Costs are amounts by unit, such as {"tokens": 800}.
type Costs map[string]int64

// A Request describes an operation to be rate limited.
type Request struct {
	Attributes Attributes `json:"attributes"`
	// Cost is charged to limits without a unit. Nil means 1. Use [Cost] to set it.
	Cost *int64 `json:"cost,omitempty"`
	// Costs are charged to the limits of their units.
	Costs Costs `json:"costs,omitempty"`
	// Limits override or extend the policy's limits. Requires [WithToken].
	Limits []Limit `json:"limits,omitempty"`
	// IdempotencyKey ensures that a retried request is charged once. At most 255 printable ASCII characters.
	IdempotencyKey string `json:"-"`
	// Traceparent is a W3C traceparent header, whose trace the node joins. It is ignored if malformed, and by Batch.
	Traceparent string `json:"-"`
	// RequestID becomes the request.id of the node's span. It is ignored unless it consists of 1 to 128 letters, digits
	// and characters of "-_.:=+/#@", and by Batch.
	RequestID string `json:"-"`
	// OnFailure, if nonzero, overrides the client's setting for this request.
	OnFailure OnFailure `json:"-"`
}

// Cost returns a pointer to n, for [Request].
func Cost(n int64) *int64 { return &n }

// A Limit is a per-request limit. To override one of the policy's limits, only Name and Quota are required.
type Limit struct {
	Name      string `json:"name"`
	Quota     int64  `json:"quota"`
	Window    string `json:"window,omitempty"` // such as "1m" or "month"
	Algorithm string `json:"algorithm,omitempty"`
	Scope     string `json:"scope,omitempty"` // "global" (the default) or "region"
	Burst     int64  `json:"burst,omitempty"`
	Policy    string `json:"policy,omitempty"`
	Ban       string `json:"ban,omitempty"` // how long a caller who exceeds the limit is denied, such as "15m"
}

// OnFailure controls whether requests are allowed when no node is available.
type OnFailure int

const (
	FailOpen   OnFailure = iota + 1 // The request passes. This is the default for checks.
	FailClosed                      // The request is denied, with the status 503.
)

// Millis is a duration in milliseconds, as used on the wire.
type Millis int64

// Duration converts m to a time.Duration.
func (m Millis) Duration() time.Duration { return time.Duration(m) * time.Millisecond }

// A Decision is a node's response to a check. JSON nulls decode to zero values.
//
// The fields Policy through RetryAfter describe the limit that denied the request, or else the most constrained one.
type Decision struct {
	Allowed bool `json:"allowed"`
	// Reason explains a denial or a degraded decision, such as "limit" or "banned".
	Reason     string       `json:"reason"`
	Policy     string       `json:"policy"`
	Limit      string       `json:"limit"`
	Quota      int64        `json:"quota"`
	Remaining  int64        `json:"remaining"`
	ResetAfter Millis       `json:"reset_after_ms"`
	RetryAfter Millis       `json:"retry_after_ms"`
	Delay      Millis       `json:"delay_ms"` // how long a shaper makes the request wait
	Shadow     bool         `json:"shadow"`   // admitted only because a limit is in shadow mode
	Degraded   bool         `json:"degraded"` // decided without the store
	Limits     []LimitState `json:"limits"`   // all limits that apply
}

// A LimitState is the state of one limit for one caller.
type LimitState struct {
	Policy     string `json:"policy"` // empty in a PolicyUsage
	Name       string `json:"name"`
	Unit       string `json:"unit"`
	Algorithm  string `json:"algorithm"`
	Quota      int64  `json:"quota"`
	Used       int64  `json:"used"`
	Remaining  int64  `json:"remaining"`
	Unlimited  bool   `json:"unlimited"` // only in a PolicyUsage: the limit merely counts this caller
	Window     Millis `json:"window_ms"`
	ResetAfter Millis `json:"reset_after_ms"`
}

// Usage is a caller's usage under all matching policies.
type Usage struct {
	Region   string        `json:"region"`
	Policies []PolicyUsage `json:"policies"`
}

// PolicyUsage is a caller's usage under one policy.
type PolicyUsage struct {
	Policy string       `json:"policy"`
	Limits []LimitState `json:"limits"`
}
