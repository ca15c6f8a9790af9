package tidegate

import (
	"fmt"
	"math/rand/v2"
	"sync"
	"time"
)

const (
	maxBacklogBytes = 16 << 20
	// deliveryOverhead is about what a delivery takes in addition to its body.
	deliveryOverhead = 200
	// maxDeliveredChecks is the largest count that a node accepts in one delivery.
	maxDeliveredChecks = 1_000_000_000
)

// equalChecks is what the checks of one delivery have in common.
type equalChecks struct {
	body   string
	status int // as in billedStatus
}

// A delivery is a number of equal checks that have failed open without reaching a node.
type delivery struct {
	equalChecks
	units int64 // of one check
	count int64 // fixed once there is a key

	// Only the goroutine that is delivering it uses the rest.
	key       string
	tries     int
	due       time.Time
	firstSent time.Time // zero until an attempt may have reached a node
}

// A backlog holds deliveries until a node has taken them.
type backlog struct {
	mu      sync.Mutex
	open    map[equalChecks]*delivery // those that equal checks can still join
	waiting []*delivery               // all but those in the current round
	bytes   int
	drained chan struct{} // closed when the delivering goroutine ends; nil if there is none
	closed  bool
}

// add remembers one check, or says why it cannot. If mustStart is set, the caller starts the delivering goroutine.
func (b *backlog) add(check equalChecks, units int64) (mustStart bool, refusal loss) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if known := b.open[check]; known != nil && known.count < maxDeliveredChecks {
		known.count++
		return false, ""
	}
	switch {
	case b.closed && b.drained == nil:
		return false, droppedClosed
	case b.bytes+len(check.body)+deliveryOverhead > maxBacklogBytes:
		return false, droppedFull
	case b.drained == nil:
		b.open, b.drained, mustStart = map[equalChecks]*delivery{}, make(chan struct{}), true
	}
	added := &delivery{equalChecks: check, units: units, count: 1}
	b.open[check], b.waiting = added, append(b.waiting, added)
	b.bytes += len(check.body) + deliveryOverhead
	return mustStart, ""
}

// take begins a round, whose deliveries the caller must each put back or remove. If there are none, the caller must
// stop delivering.
func (b *backlog) take() (round []*delivery, isClosing bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	round, b.waiting = b.waiting, nil
	if len(round) == 0 {
		close(b.drained)
		b.open, b.drained = nil, nil
	}
	return round, b.closed
}

func (b *backlog) putBack(deliveries ...*delivery) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.waiting = append(b.waiting, deliveries...)
}

// seal fixes a delivery's count and key, so that a node recognizes it if it is sent again.
func (b *backlog) seal(d *delivery) {
	if d.key == "" {
		d.key = fmt.Sprintf("%016x%016x", rand.Uint64(), rand.Uint64())
		b.mu.Lock()
		defer b.mu.Unlock()
		if b.open[d.equalChecks] == d { // A full delivery has a successor there.
			delete(b.open, d.equalChecks)
		}
	}
}

func (b *backlog) remove(d *delivery) {
	b.seal(d)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.bytes -= len(d.body) + deliveryOverhead
}

func (b *backlog) isEmpty() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.bytes == 0
}

// close returns a channel that is closed once the backlog is empty. From then on, it stays empty.
func (b *backlog) close() <-chan struct{} {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.closed = true
	if b.drained != nil {
		return b.drained
	}
	drained := make(chan struct{})
	close(drained)
	return drained
}
