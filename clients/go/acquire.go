package tidegate

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"
)

const (
	minBackoff = 10 * time.Millisecond
	maxBackoff = time.Second
	maxJitter  = 250 * time.Millisecond
)

// Acquire blocks until the request is allowed, including any shaper delay, or until ctx is done.
//
// While no node responds, it keeps trying, unless the request or the client is set to [FailOpen].
//
// It returns a [*DeniedError] immediately if the request is invalid or cannot be allowed before the context's deadline.
// If ctx is done, the error wraps ctx.Err() and the last denial, if any.
func (c *Client) Acquire(ctx context.Context, request Request) (Result, error) {
	request.OnFailure = c.failureMode(request, FailClosed)
	var denied *DeniedError
	var previous checkID
	for backoff := minBackoff; ; backoff = min(2*backoff, maxBackoff) {
		result, err := c.check(ctx, request, request.encodable(), previous)
		if err != nil && denied != nil {
			return denied.Result, fmt.Errorf("%w: %w", denied, err)
		} else if err != nil {
			return Result{}, err
		}
		if result.Allowed {
			if err := sleep(ctx, result.Delay()); err != nil {
				go result.Release()
				return Result{}, err
			}
			return result, nil
		}

		denied, previous = &DeniedError{result}, result.id
		pause, hopeless := backoff, result.Outcome == Invalid || c.life.Err() != nil
		if d := result.Decision; result.Outcome == Denied {
			pause = max(pause, d.RetryAfter.Duration())
			hopeless = d.Reason == "cost_exceeds_limit" || d.Reason == "blocked"
		}
		jitter := min(pause/4, maxJitter)
		if deadline, ok := ctx.Deadline(); ok {
			// Half of the spare time is left for the check itself.
			jitter = min(jitter, (time.Until(deadline)-pause)/2)
		}
		if hopeless || jitter < 0 {
			return result, denied
		}
		_ = sleep(ctx, pause+rand.N(jitter+1)) // The next check returns ctx.Err().
	}
}
