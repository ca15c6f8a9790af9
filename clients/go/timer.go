package tidegate

import (
	"context"
	"runtime"
	"sync"
	"time"
)

const (
	// timerTicks is well above the number of times an exchange must be scheduled in order to complete.
	timerTicks = 20
	// A tick that is overdue by more than tickTolerance shows that this process is starved, and counts for less.
	// It still counts, so that a process that is always busy eventually detects a frozen node.
	tickTolerance  = 25 * time.Millisecond
	lateTickWeight = 0.25
)

// An ioTimer times out network I/O without blaming the peer for delays in this process.
//
// After a pause or under CPU starvation, an ordinary timer can fire while the response sits unread in the socket.
// This one counts ticks instead of elapsed time, so a pause of any length costs at most one tick.
type ioTimer struct {
	timeout  time.Duration
	onExpiry func()

	mu      sync.Mutex
	timer   *time.Timer
	due     time.Time
	ticks   float64
	stopped bool
}

// start has no effect on a timer that was already started or stopped.
func (t *ioTimer) start() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.timer == nil && !t.stopped {
		t.schedule()
	}
}

// stop guarantees that onExpiry has either returned or will never run.
func (t *ioTimer) stop() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.stopped = true
	if t.timer != nil {
		t.timer.Stop()
	}
}

func (t *ioTimer) schedule() {
	interval := t.timeout / timerTicks
	t.due = time.Now().Add(interval)
	t.timer = time.AfterFunc(interval, t.tick)
}

func (t *ioTimer) tick() {
	// A timer's goroutine jumps the run queue. Yield to the goroutines whose I/O is ready.
	runtime.Gosched()

	t.mu.Lock()
	defer t.mu.Unlock()
	if t.stopped {
		return
	}
	if time.Since(t.due) > tickTolerance {
		t.ticks += lateTickWeight
	} else {
		t.ticks++
	}
	if t.ticks < timerTicks {
		t.schedule()
	} else {
		t.onExpiry()
	}
}

// sleep waits for duration or until ctx is done, and returns ctx.Err().
func sleep(ctx context.Context, duration time.Duration) error {
	if duration > 0 {
		timer := time.NewTimer(duration)
		defer timer.Stop()
		select {
		case <-timer.C:
		case <-ctx.Done():
		}
	}
	return ctx.Err()
}
