package tidegate

import (
	"errors"
	"net/http"
	"strconv"
	"strings"
)

// maxRefundsInFlight bounds the goroutines that an outage of the service can start.
const maxRefundsInFlight = 10_000

// Finish tells the client the status of the response to an allowed request. If the limit lists it in free_statuses, the
// check is refunded in the background. The middleware calls Finish for you.
func (r Result) Finish(status int) {
	if r.finish != nil {
		r.finish(status)
	}
}

// isFree reports whether a receipt, such as "5xx.429.80fd", refunds a status.
func isFree(receipt string, status int) bool {
	code, statuses := strconv.Itoa(status), "."+receipt
	return strings.Contains(statuses, "."+code+".") || strings.Contains(statuses, "."+code[:1]+"xx.")
}

func (c *Client) redeem(origin *node, receipt string, status int) {
	if !isFree(receipt, status) {
		return
	}
	const warning = "could not refund a request with a free status, so it is billed"
	if c.refunds.Add(1) > maxRefundsInFlight {
		c.refunds.Add(-1)
		c.warn(c.life, warning, errors.New("too many refunds are waiting"))
		return
	}
	go func() {
		defer c.refunds.Add(-1)
		if err := c.finalize(origin, "/v1/refund", map[string]any{"receipt": receipt, "status": status}); err != nil {
			c.warn(c.life, warning, err)
		}
	}()
}

// A statusWriter notes the status of a response.
type statusWriter struct {
	forwardingWriter
	status int // 0 until it is final
}

func (w *statusWriter) WriteHeader(status int) {
	if w.status == 0 && status >= http.StatusOK {
		w.status = status
	}
	w.ResponseWriter.WriteHeader(status)
}

func (w *statusWriter) Write(data []byte) (int, error) {
	if w.status == 0 {
		w.status = http.StatusOK
	}
	return w.ResponseWriter.Write(data)
}
