package tidegate

import (
	"context"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"time"
)

const (
	maxDeliveriesInFlight = 4
	roundInterval         = 250 * time.Millisecond
	maxDeliveryBackoff    = 10 * time.Second
	// deliveryPatience ends the retries of a delivery well before a node forgets its idempotency key.
	deliveryPatience = 10 * time.Minute
)

// billLater remembers a check that has failed open, unless it may be billed anyway.
func (c *Client) billLater(check call, request Request, wasSent bool, status int) {
	var reason loss
	var mustStart bool
	switch {
	case wasSent:
		reason = doubtfulCheck
	case check.key != "":
		reason = droppedKeyed
	default:
		mustStart, reason = c.backlog.add(equalChecks{string(check.body), billedStatus(status)}, request.units())
	}
	if reason != "" {
		c.unbilled.add(reason, 1, request.units())
	}
	if mustStart {
		go c.deliverBacklog()
	}
}

// billedStatus is 0 for the statuses that are never free, so that their checks share a delivery.
func billedStatus(status int) int {
	if status < http.StatusMultipleChoices {
		return 0
	}
	return status
}

func (d *delivery) path() string {
	path := "/v1/deliver?count=" + strconv.FormatInt(d.count, 10)
	if d.status != 0 {
		path += "&status=" + strconv.Itoa(d.status)
	}
	return path
}

// deliverBacklog runs until the backlog is empty. Once the client has ended, a last round empties it.
func (c *Client) deliverBacklog() {
	for {
		if !c.backlog.isEmpty() {
			_ = sleep(c.life, roundInterval)
		}
		round, isClosing := c.backlog.take()
		if len(round) == 0 {
			return
		}
		c.deliverRound(round, isClosing)
	}
}

func (c *Client) deliverRound(round []*delivery, ignoreBackoff bool) {
	var inFlight sync.WaitGroup
	permits := make(chan struct{}, maxDeliveriesInFlight)
	// Probes bring a node back, so deliveries need not try.
	anyUp := func() bool { return slices.ContainsFunc(c.currentNodes(), (*node).isUp) }
	later, isUp, now := round[:0], anyUp(), time.Now()
	for _, d := range round {
		wasSent := !d.firstSent.IsZero()
		switch {
		case wasSent && (c.life.Err() != nil || now.Sub(d.firstSent) > deliveryPatience):
			c.drop(d, doubtfulDelivery)
		case c.life.Err() != nil:
			c.drop(d, droppedClosed)
		case !isUp || !ignoreBackoff && now.Before(d.due):
			later = append(later, d)
		default:
			permits <- struct{}{}
			inFlight.Add(1)
			go func() {
				defer inFlight.Done()
				c.deliver(d)
				<-permits
			}()
			isUp, now = anyUp(), time.Now()
		}
	}
	c.backlog.putBack(later...)
	inFlight.Wait()
}

// deliver makes one attempt.
func (c *Client) deliver(d *delivery) {
	c.backlog.seal(d)
	var status int
	var body struct{ Accepted *int64 }
	began, nodes := time.Now(), c.currentNodes()
	// The end of the client aborts the request, and unlike a cancelled context still tells whether it was sent.
	sent, err := c.send(context.Background(), call{
		path:       d.path(),
		key:        d.key,
		body:       []byte(d.body),
		minTimeout: minCallTimeout,
		first:      nodes[rand.N(len(nodes))], // Round robin could give it the same broken node each time.
		read: func(a rawResponse) bool {
			status = a.status
			return a.decode(&body) && body.Accepted != nil
		},
	})
	if sent && d.firstSent.IsZero() {
		d.firstSent = began
	}

	switch {
	case err == nil:
		c.backlog.remove(d)
		if refused := d.count - *body.Accepted; refused > 0 {
			c.unbilled.add(droppedOverQuota, refused, d.units)
		}
	case isFinalRejection(status):
		c.drop(d, droppedRejected)
	default:
		d.tries++
		backoff := min(roundInterval<<min(d.tries-1, 10), maxDeliveryBackoff)
		if status == 0 {
			backoff = min(backoff, time.Second) // A node that comes back should not have to wait for long.
		}
		d.due = time.Now().Add(backoff)
		c.backlog.putBack(d)
	}
}

// isFinalRejection is false for the statuses of a wrong route or token, which an operator can fix.
func isFinalRejection(status int) bool {
	return status/100 == 4 && !slices.Contains([]int{http.StatusNotFound, http.StatusUnauthorized, http.StatusForbidden}, status)
}

func (c *Client) drop(d *delivery, reason loss) {
	c.backlog.remove(d)
	c.unbilled.add(reason, d.count, d.units)
}
