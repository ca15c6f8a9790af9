package tidegate

import (
	"container/list"
	"context"
	"errors"
	"fmt"
	"sync"
)

// maxQueued bounds the number of calls that wait for one semaphore.
const maxQueued = 10_000

var (
	errNodeDown  = errors.New("the node is down")
	errQueueFull = fmt.Errorf("%w: the queue is full", ErrOverloaded)
)

// A semaphore hands out maxInFlight permits in FIFO order. A coalesced request takes one per check.
type semaphore struct {
	mu      sync.Mutex
	taken   int
	queued  int
	waiters list.List
}

type waiter struct {
	count int
	ready chan struct{}
}

// acquire takes count permits. It has no timeout, because a backlog in this process says nothing about the node:
// it waits until ctx ends or down is closed.
func (s *semaphore) acquire(ctx context.Context, count int, down <-chan struct{}) (err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.queued == 0 && s.taken+count <= maxInFlight {
		s.taken += count
		return nil
	}
	if s.queued+count > maxQueued {
		return fmt.Errorf("%w: %d calls are queued", errQueueFull, s.queued)
	}

	ready := make(chan struct{})
	entry := s.waiters.PushBack(waiter{count, ready})
	s.queued += count
	s.mu.Unlock()
	select {
	case <-ready:
	case <-down:
	case <-ctx.Done():
	}
	s.mu.Lock()

	// The node's failure takes precedence over permits that were granted at the same moment.
	switch {
	case ctx.Err() != nil:
		err = ctx.Err()
	case isClosed(down):
		err = errNodeDown
	default:
		return nil
	}
	if isClosed(ready) {
		s.taken -= count
	} else {
		s.waiters.Remove(entry)
		s.queued -= count
	}
	s.serve()
	return err
}

func (s *semaphore) release(count int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.taken -= count
	s.serve()
}

func (s *semaphore) serve() {
	for s.waiters.Len() > 0 && s.taken+s.waiters.Front().Value.(waiter).count <= maxInFlight {
		next := s.waiters.Remove(s.waiters.Front()).(waiter)
		s.queued -= next.count
		s.taken += next.count
		close(next.ready)
	}
}

func isClosed(signal <-chan struct{}) bool {
	select {
	case <-signal:
		return true
	default:
		return false
	}
}
