package tidegate

import (
	"cmp"
	"log/slog"
	"sync"
	"time"
)

// A loss is a reason why requests that have failed open are not billed, or may not be.
type loss string

const (
	doubtfulCheck      loss = "doubtful checks may be unbilled: they were sent, but got no decision"
	doubtfulDelivery   loss = "doubtful checks may be unbilled: no node has confirmed their delivery"
	droppedKeyed       loss = "dropped checks are unbilled: they have an idempotency key"
	droppedFull        loss = "dropped checks are unbilled: the memory for them is full"
	droppedClosed      loss = "dropped checks are unbilled: the client was closed before a node responded"
	droppedRejected    loss = "dropped checks are unbilled: a node has rejected them as invalid"
	droppedOverQuota   loss = "dropped checks are unbilled: their callers are blocked or out of quota"
	droppedReservation loss = "dropped reservations are unbilled: they have failed open"
)

// unbilled sums up losses, and logs them at most once per warningInterval.
type unbilled struct {
	logger *slog.Logger

	flushing sync.Mutex // keeps Close from returning while the timer's flush is still logging
	mu       sync.Mutex
	sums     map[loss]struct{ checks, units int64 }
	timer    *time.Timer
	loggedAt time.Time
}

// units is the size of a request in the log: its cost plus its costs of all units.
func (r Request) units() int64 {
	sum := min(max(*cmp.Or(r.Cost, Cost(1)), 0), maxAmount)
	for _, amount := range r.Costs {
		sum = min(sum+min(max(amount, 0), maxAmount), maxAmount)
	}
	return sum
}

func (u *unbilled) add(reason loss, checks, unitsEach int64) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.sums == nil {
		u.sums = map[loss]struct{ checks, units int64 }{}
		u.timer = time.AfterFunc(time.Until(u.loggedAt.Add(warningInterval)), u.flush)
	}
	sum := u.sums[reason]
	sum.checks += checks
	sum.units = int64(min(float64(sum.units)+float64(checks)*float64(unitsEach), maxAmount))
	u.sums[reason] = sum
}

func (u *unbilled) flush() {
	u.flushing.Lock()
	defer u.flushing.Unlock()
	u.mu.Lock()
	sums := u.sums
	if sums != nil {
		u.timer.Stop()
		u.sums, u.loggedAt = nil, time.Now()
	}
	u.mu.Unlock()
	for reason, sum := range sums {
		cmp.Or(u.logger, slog.Default()).Warn("tidegate: "+string(reason), "checks", sum.checks, "units", sum.units)
	}
}
