package tidegate

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
)

const problemType = "application/problem+json"

// A Problem is the RFC 9457 response body for a request that is not allowed.
type Problem struct {
	Type   string `json:"type"`
	Title  string `json:"title"`
	Status int    `json:"status"`
	Detail string `json:"detail,omitempty"`
	// ViolatedPolicies names the limit that denied the request. A block without a policy has none.
	ViolatedPolicies []string `json:"violated-policies,omitempty"`
	// RetryAfter mirrors the Retry-After header, in seconds. It is 0 if waiting will not help.
	RetryAfter int64 `json:"retry_after,omitempty"`
}

// Problem returns the default error response, or nil if the request is allowed.
func (r Result) Problem() *Problem {
	switch {
	case r.Allowed:
		return nil
	case errors.Is(r.Err, errTooLong), errors.Is(r.Err, errNotUTF8):
		return newProblem(http.StatusBadRequest, "")
	case r.Outcome == Invalid:
		return newProblem(http.StatusInternalServerError, "")
	case r.Outcome != Denied || r.Decision == nil:
		return newProblem(http.StatusServiceUnavailable, "The rate limiter failed, please try again later.")
	case r.Decision.Reason == "unknown_key":
		return newProblem(http.StatusUnauthorized, "The API key is unknown, or has been revoked.")
	}
	sentence := `The limit "%s" is used up.`
	if r.Decision.Remaining > 0 {
		sentence = fmt.Sprintf(`The limit "%%s" has only %d left.`, r.Decision.Remaining)
	}
	switch r.Decision.Reason {
	case "quota_elsewhere", "max_reserve", "too_many_reservations":
		sentence = `The limit "%s" has no capacity at the moment.`
	case "banned":
		sentence = `You have exceeded the limit "%s", and are locked out.`
	case "blocked":
		sentence = `The limit "%s" blocks all your requests.`
	case "cost_exceeds_limit":
		sentence = `This request needs more than the limit "%s" allows.`
	}
	p := newProblem(http.StatusTooManyRequests, fmt.Sprintf(sentence, r.Decision.Limit))
	p.Type = "https://iana.org/assignments/http-problem-types#quota-exceeded"
	if r.Decision.Limit == "" {
		p.Detail = "Your requests are blocked."
	} else {
		p.ViolatedPolicies = []string{r.Decision.Limit}
	}
	if seconds, err := strconv.ParseInt(r.Header.Get("Retry-After"), 10, 64); err == nil {
		p.RetryAfter = seconds
		p.Detail += advice(r.Decision, seconds)
	}
	return p
}

// maxOutageRetryAfter is the longest retry delay of a denial that may end as soon as the store is back.
const maxOutageRetryAfter Millis = 5000

// advice says when to retry. That may be before a fixed window ends, since reservations can be refunded.
func advice(d *Decision, seconds int64) string {
	isFixed := func(l LimitState) bool {
		return l.Policy == d.Policy && l.Name == d.Limit && l.Algorithm == "fixed-window"
	}
	// If only the node's share is exhausted, the quota returns with the store, whenever its window ends.
	awaitsStore := d.Degraded && d.RetryAfter <= maxOutageRetryAfter
	if d.Reason == "limit" && !awaitsStore && d.ResetAfter > d.RetryAfter+1000 && slices.ContainsFunc(d.Limits, isFixed) {
		return " It resets in " + formatDuration((int64(d.ResetAfter)+999)/1000) + ", but quota may free up sooner as in-flight requests finish."
	}
	return " Try again in " + formatDuration(seconds) + "."
}

// WriteError writes the response for an error from [Client.Reserve] or [Client.Acquire]: rate limit headers and a
// [Problem] for a [*DeniedError], or a 503 for anything else.
func WriteError(w http.ResponseWriter, err error) {
	var denied *DeniedError
	if !errors.As(err, &denied) || denied.Result.Allowed {
		denied = &DeniedError{Result{Header: http.Header{"Retry-After": {"1"}}}}
	}
	maps.Copy(w.Header(), denied.Result.Header)
	denied.Result.Problem().write(w)
}

func newProblem(status int, detail string) *Problem {
	return &Problem{Type: "about:blank", Title: http.StatusText(status), Status: status, Detail: detail}
}

func (p *Problem) write(w http.ResponseWriter) {
	w.Header().Set("Content-Type", problemType)
	w.WriteHeader(p.Status)
	_ = json.NewEncoder(w).Encode(p) // It fails only if the customer has left.
}

// formatDuration formats a duration for humans, rounding up.
func formatDuration(seconds int64) string {
	switch {
	case seconds == 1:
		return "1 second"
	case seconds < 120:
		return fmt.Sprint(seconds, " seconds")
	case seconds < 120*60:
		return fmt.Sprint((seconds+59)/60, " minutes")
	case seconds < 48*3600:
		return fmt.Sprint((seconds+3599)/3600, " hours")
	}
	return fmt.Sprint((seconds+86399)/86400, " days")
}
