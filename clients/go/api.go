package tidegate

import "time"

// Attributes describe a request. Policies match them, and identify the caller by them.
type Attributes map[string]string

// Costs are amounts by unit, such as {"tokens": 800}.
type Costs map[string]int64

// A Request is what a service wants to do for one caller.
type Request struct {
	Attributes Attributes `json:"attributes"`
	// Cost is charged to limits without a unit. Nil means 1. [Cost] makes the pointer.
	Cost *int64 `json:"cost,omitempty"`
	// Costs are charged to the limits of their units.
	Costs Costs `json:"costs,omitempty"`
	// Limits replace or add to those of the policy. They need [WithToken].
	Limits []Limit `json:"limits,omitempty"`
	// IdempotencyKey makes a repeated request count once. It has up to 255 printable ASCII characters.
	IdempotencyKey string `json:"-"`
	// OnFailure replaces the client's setting for this request, unless it is zero.
	OnFailure OnFailure `json:"-"`
}

// Cost returns a pointer to n, for [Request].
func Cost(n int64) *int64 { return &n }

// A Limit comes with a request. With a name that the policy has, it needs only a Quota.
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

// OnFailure chooses what happens to a request that no node decides.
type OnFailure int

const (
	FailOpen   OnFailure = iota + 1 // The request passes. This is the default.
	FailClosed                      // The request is denied, with the status 503.
)

// Millis is a time in milliseconds, as nodes send it.
type Millis int64

// Duration converts m.
func (m Millis) Duration() time.Duration { return time.Duration(m) * time.Millisecond }

// A Decision is a node's answer to a request. What the node sends as null is zero here.
//
// The fields from Policy to RetryAfter describe one limit: the one that refused, or the one with the least room.
type Decision struct {
	Allowed bool `json:"allowed"`
	// Reason is why the request was refused, or decided without the store, such as "limit" or "banned".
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
	Window     Millis `json:"window_ms"`
	ResetAfter Millis `json:"reset_after_ms"`
}

// Usage is what a caller has used of all policies that apply.
type Usage struct {
	Region   string        `json:"region"`
	Policies []PolicyUsage `json:"policies"`
}

// PolicyUsage is what a caller has used of one policy.
type PolicyUsage struct {
	Policy string       `json:"policy"`
	Limits []LimitState `json:"limits"`
}
