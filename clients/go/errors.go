package tidegate

import (
	"errors"
	"fmt"
)

// The errors of calls match one of these with [errors.Is], unless the caller's context has ended.
var (
	// ErrDenied means that a limit has refused the request.
	ErrDenied = errors.New("tidegate: denied")
	// ErrUnavailable means that no node has answered, or that a node's store has failed.
	ErrUnavailable = errors.New("tidegate: unavailable")
	// ErrInvalid means that the request or the token has a mistake. Repeating it does not help.
	ErrInvalid = errors.New("tidegate: invalid")
)

// ErrOverloaded is a kind of [ErrUnavailable]: the client's queue is full, or this process has run out of a resource
// such as file descriptors. It never fails open, because a flood of requests can cause it.
var ErrOverloaded = fmt.Errorf("%w: this process is overloaded", ErrUnavailable)

var (
	errTooLong = fmt.Errorf("%w: the request is too long", ErrInvalid)
	errNotUTF8 = fmt.Errorf("%w: attributes must be valid UTF-8", ErrInvalid)
)

// A DeniedError is the error of [Client.Acquire] and [Client.Reserve] for a request that may not proceed.
// [WriteError] turns it into the answer for a customer.
type DeniedError struct {
	Result Result
}

func (e *DeniedError) Error() string {
	if d := e.Result.Decision; d != nil && e.Result.Err == nil {
		return fmt.Sprintf("%v by the limit %q (%s)", ErrDenied, d.Limit, d.Reason)
	}
	return e.Unwrap().Error()
}

// Unwrap returns the result's error, or [ErrDenied] if it has none.
func (e *DeniedError) Unwrap() error {
	if e.Result.Err != nil {
		return e.Result.Err
	}
	return ErrDenied
}

// A NodeError is an error that a node has answered with.
type NodeError struct {
	Status int    `json:"status"`
	Detail string `json:"detail"`
	// Mistakes lists the wrong fields of the request.
	Mistakes []struct{ Field, Message string } `json:"errors"`
}

func (e *NodeError) Error() string {
	text := fmt.Sprintf("the node answered %d: %s", e.Status, e.Detail)
	if len(e.Mistakes) > 1 {
		text += fmt.Sprintf(": %v", e.Mistakes)
	}
	return text
}
