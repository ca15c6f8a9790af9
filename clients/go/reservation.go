package tidegate

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"runtime"
	"slices"
	"sync"
	"time"
)

const (
	maxAmount    = 1<<53 - 1
	reserveTries = 3
	// maxRenewalPeriod stops a leaked reservation that is still reachable from being renewed forever.
	maxRenewalPeriod = 24 * time.Hour
)

// settleBackoff is the delay before each attempt at a final settlement.
var settleBackoff = [...]time.Duration{0, 50 * time.Millisecond, 300 * time.Millisecond, time.Second}

// A ReserveOption is a setting for [Client.Reserve].
type ReserveOption func(*reserveBody)

type reserveBody struct {
	Request
	TTL      Millis `json:"ttl_ms"`
	OnExpiry string `json:"on_expiry"`
}

// TTL sets how long a reservation survives if this process stops renewing it, from 1 ms to 24 h.
// The default is 5 minutes.
func TTL(ttl time.Duration) ReserveOption {
	return func(b *reserveBody) { b.TTL = Millis(ttl.Milliseconds()) }
}

// RefundOnExpiry refunds the unsettled part of an expired reservation. By default, the estimate stays charged.
func RefundOnExpiry() ReserveOption { return func(b *reserveBody) { b.OnExpiry = "refund" } }

// A Reservation holds an estimated cost until the real one is known. It is safe for concurrent use.
// It renews itself in the background until it ends or is garbage collected, for at most 24 hours.
// If the request has failed open, or no policy applies, it holds nothing and never runs out of quota.
type Reservation struct {
	// Result is the decision that has allowed the request.
	Result Result

	scope *scope
}

// A scope is the state of a reservation. The renewal goroutine holds only this part,
// so that a leaked [Reservation] can be garbage collected.
type scope struct {
	client      *Client
	node        *node
	hold        time.Duration // how long everything stays held without a renewal
	estimates   Costs
	stopRenewal context.CancelFunc

	// settling serializes settlements, because each needs the token from the previous one. Lock it before mu.
	settling sync.Mutex

	mu        sync.Mutex
	token     string // empty if nothing is held
	cost      *int64 // nil until a cost is counted
	costs     Costs  // only the units that have been counted
	settledAt time.Time
	room      bool
	ended     bool
}

// Reserve charges the request's cost as an estimate and waits for any shaper delay. Defer [Reservation.Settle].
//
// It fails closed, unless the request or the client is set to [FailOpen]. The error is either a [*DeniedError] or
// ctx.Err().
func (c *Client) Reserve(ctx context.Context, request Request, options ...ReserveOption) (*Reservation, error) {
	body := reserveBody{request.encodable(), 5 * 60_000, "charge"}
	for _, option := range options {
		option(&body)
	}

	call, err := newCall("/v1/reserve", request.IdempotencyKey, body, maxBodyBytes)
	call.minTimeout = minCallTimeout // Failing open would leave the whole operation uncounted.
	call.trace = c.traceOf(ctx, request)

	// No caller can end an abandoned reservation, unless a retry with the same idempotency key receives it.
	if request.IdempotencyKey == "" {
		call.abandoned = c.releaseAbandoned
	}

	result := Result{Err: err}
	for try := 1; err == nil; try++ {
		result = c.decide(ctx, call)
		d := result.Decision
		// Retry only while quota is being transferred from another region.
		if try == reserveTries || d == nil || d.Allowed || d.Reason != "quota_elsewhere" || d.RetryAfter > 1000 {
			break
		}
		_ = sleep(ctx, d.RetryAfter.Duration()) // The next try returns ctx.Err().
	}
	if result, err = c.conclude(ctx, result, c.failureMode(request, FailClosed)); err != nil {
		return nil, err
	}
	if !result.Allowed {
		return nil, &DeniedError{result}
	}
	if result.hasFailedOpen() {
		c.unbilled.add(droppedReservation, 1, request.units())
	}

	reservation := c.openReservation(result, body)
	if err := sleep(ctx, result.Delay()); err != nil {
		reservation.detach()
		if request.IdempotencyKey == "" {
			go reservation.Cancel()
		}
		return nil, err
	}
	return reservation, nil
}

func (c *Client) openReservation(result Result, body reserveBody) *Reservation {
	s := &scope{
		client:      c,
		node:        result.node,
		hold:        shortestHold(result.Decision, body.TTL),
		estimates:   maps.Clone(body.Costs),
		stopRenewal: func() {},
		token:       result.reservation,
		costs:       Costs{},
		settledAt:   time.Now(),
		room:        true,
	}
	reservation := &Reservation{Result: result, scope: s}
	if s.token == "" {
		return reservation
	}

	renewal, stop := context.WithTimeout(c.life, maxRenewalPeriod)
	s.stopRenewal = stop
	go s.renew(renewal, s.hold/3)
	runtime.SetFinalizer(reservation, func(*Reservation) {
		if renewal.Err() == nil {
			stop()
			c.warn(c.life, "a reservation was leaked and will expire", errors.New("missing call to Settle or Cancel"))
		}
	})
	return reservation
}

// shortestHold caps ttl at the window of each concurrency limit, since that is when its slot expires.
func shortestHold(decision *Decision, ttl Millis) time.Duration {
	if decision != nil {
		for _, limit := range decision.Limits {
			if limit.Algorithm == "concurrency" {
				ttl = min(ttl, limit.Window)
			}
		}
	}
	return ttl.Duration()
}

// detach stops the renewals without reporting a leak.
func (r *Reservation) detach() {
	r.scope.stopRenewal()
	runtime.KeepAlive(r)
}

// renew keeps the reservation from expiring until ctx ends. The first renewal follows pause.
func (s *scope) renew(ctx context.Context, pause time.Duration) {
	failures := 0
	for sleep(ctx, pause) == nil {
		s.settling.Lock()
		// A renewal in flight is not cancelled with ctx, because the final settlement needs its token.
		err := s.settlePartially(s.client.life, failures)
		s.settling.Unlock()

		switch {
		case err == nil:
			failures = 0
			pause = s.hold / 3
		case isExpired(err):
			s.stopRenewal()
		default:
			failures++
			pause = min(time.Second, s.hold/10)
		}
	}
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		s.client.warn(ctx, "a reservation has been open for 24 hours and will expire", ctx.Err())
	}
}

// Use records cost against limits without a unit and reports whether more may be consumed. It returns false once the
// reservation has expired, or if a node rejects the usage, for example because of a wrong check token.
//
// Usage is sent to a node about once a second, and node failures are not returned as errors. Use returns [ErrInvalid]
// if cost is negative or the reservation has ended. If ctx is done, it still records the cost and returns ctx.Err().
func (r *Reservation) Use(ctx context.Context, cost int64) (room bool, err error) {
	return r.use(ctx, &cost, nil)
}

// UseCosts is like [Reservation.Use], for the units that were reserved.
func (r *Reservation) UseCosts(ctx context.Context, costs Costs) (room bool, err error) {
	return r.use(ctx, nil, costs)
}

func (r *Reservation) use(ctx context.Context, cost *int64, costs Costs) (bool, error) {
	s := r.scope
	s.mu.Lock()
	err := s.add(cost, costs)
	isDue := time.Since(s.settledAt) >= time.Second
	s.mu.Unlock()
	if err != nil {
		return false, err
	}

	if isDue && s.settling.TryLock() {
		_ = s.settlePartially(ctx, 0) // A failure is logged, and the next settlement includes these amounts.
		s.settling.Unlock()
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	err = ctx.Err()
	return s.room && err == nil, err
}

// settlePartially reports the usage so far, which restarts the TTL. The caller holds s.settling.
func (s *scope) settlePartially(ctx context.Context, try int) error {
	s.mu.Lock()
	isOpen := s.token != "" && !s.ended
	body := s.settlement(false)
	s.mu.Unlock()
	if !isOpen {
		return nil
	}

	response, err := s.client.sendSettlement(ctx, s.node, try, "/v1/settle", body)
	if err != nil && ctx.Err() == nil {
		s.client.warn(ctx, "could not renew a reservation or concurrency slot", err)
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	// A failure restarts the interval too. Otherwise every call to Use would wait for a frozen node.
	s.settledAt = time.Now()
	if err == nil {
		s.room = response.Allowed || response.Degraded
	} else if isExpired(err) || errors.Is(err, ErrInvalid) {
		s.room = false
	}
	if response.Reservation != "" {
		s.token = response.Reservation
	}
	return err
}

// add records all amounts or none, because an invalid one would make every later settlement fail.
func (s *scope) add(cost *int64, costs Costs) error {
	if s.ended {
		return fmt.Errorf("%w: the reservation has ended: use Report", ErrInvalid)
	}
	var sum int64
	if s.cost != nil {
		sum = *s.cost
	}
	wrong := cost != nil && (*cost < 0 || *cost > maxAmount-sum)
	for unit, amount := range costs {
		if _, ok := s.estimates[unit]; !ok {
			return fmt.Errorf("%w: name %q in the Costs of the reservation", ErrInvalid, unit)
		}
		wrong = wrong || amount < 0 || amount > maxAmount-s.costs[unit]
	}
	if wrong {
		return fmt.Errorf("%w: an amount must be at least 0, and their sum at most 2^53 - 1", ErrInvalid)
	}
	if cost != nil {
		s.cost = Cost(sum + *cost)
	}
	for unit, amount := range costs {
		s.costs[unit] += amount
	}
	return nil
}

// Settle ends the reservation and charges what was counted. A cost or unit that was never counted keeps its estimate,
// so interrupted work is not free. To refund it, count 0 or call [Reservation.Cancel].
//
// It takes no context, so that it works after a customer has disconnected. It makes up to four attempts and then
// logs the failure. Only the first call to Settle or Cancel has an effect.
func (r *Reservation) Settle() {
	r.detach()
	r.scope.finish("/v1/settle", func() map[string]any { return r.scope.settlement(true) })
}

// Cancel ends the reservation like [Reservation.Settle], but refunds everything that has not been settled yet.
func (r *Reservation) Cancel() {
	r.detach()
	r.scope.finish("/v1/refund", func() map[string]any { return map[string]any{"reservation": r.scope.token} })
}

// settlement returns a request body for /v1/settle. The caller holds s.mu.
func (s *scope) settlement(final bool) map[string]any {
	costs := Costs{}
	body := map[string]any{"reservation": s.token, "costs": costs}
	if final {
		// Spell out the estimates: a node treats a cost of 0 without any units as a cancellation.
		maps.Copy(costs, s.estimates)
	} else {
		body["final"] = false
		// Without actual, a node would commit the estimated cost, and usage can never shrink.
		body["actual"] = 0
	}

	maps.Copy(costs, s.costs)
	if s.cost != nil {
		body["actual"] = *s.cost
	}
	return body
}

func (s *scope) finish(path string, buildBody func() map[string]any) {
	s.settling.Lock()
	defer s.settling.Unlock()

	s.mu.Lock()
	isOpen := s.token != "" && !s.ended
	s.ended = true
	body := buildBody()
	s.mu.Unlock()
	if !isOpen {
		return
	}

	if err := s.client.finalize(s.node, path, body); err != nil {
		s.client.warn(s.client.life, "could not settle a reservation, so its expiry rule applies", err)
	}
}

// finalize sends a final settlement or a refund. Both are idempotent, so it retries transient failures.
func (c *Client) finalize(origin *node, path string, body map[string]any) (err error) {
	for try, pause := range settleBackoff {
		_ = sleep(c.life, pause) // After Close, each attempt fails immediately.
		_, err = c.sendSettlement(context.Background(), origin, try, path, body)
		var problem *NodeError
		if err == nil || errors.As(err, &problem) && problem.Status < http.StatusInternalServerError {
			break
		}
	}
	return err
}

// sendSettlement makes one attempt. The first goes to the node that made the reservation, since only that node
// replicates a refund immediately. Each retry goes to the next node.
func (c *Client) sendSettlement(
	ctx context.Context, origin *node, try int, path string, body map[string]any,
) (decisionBody, error) {
	call, err := newCall(path, "", body, maxBodyBytes)
	if err != nil {
		return decisionBody{}, err
	}
	nodes := c.currentNodes()
	call.first = nodes[(max(0, slices.Index(nodes, origin))+try)%len(nodes)]
	return query(ctx, c, call, func(b decisionBody) bool { return b.Settled })
}

func isExpired(err error) bool {
	var problem *NodeError
	return errors.As(err, &problem) && problem.Status == http.StatusNotFound
}
