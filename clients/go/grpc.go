package tidegate

import (
	"cmp"
	"fmt"
	"math"
	"net/http"
	"strconv"
	"strings"
)

// grpcCodes maps the status of a problem to a gRPC status code.
var grpcCodes = map[int]string{
	http.StatusBadRequest:          "3",  // INVALID_ARGUMENT
	http.StatusUnauthorized:        "16", // UNAUTHENTICATED
	http.StatusTooManyRequests:     "8",  // RESOURCE_EXHAUSTED
	http.StatusInternalServerError: "13", // INTERNAL
	http.StatusServiceUnavailable:  "14", // UNAVAILABLE
}

// reject writes a problem in the caller's protocol. gRPC gets a "Trailers-Only" response, because its clients take a
// 429 for an outage. The decision may be nil.
func reject(w http.ResponseWriter, r *http.Request, p *Problem, decision *Decision) {
	// gRPC errors use HTTP status 200, which could be cached for a GET.
	contentType := r.Header.Get("Content-Type")
	if r.Method != http.MethodPost || !strings.HasPrefix(contentType, "application/grpc") {
		p.write(w)
		return
	}

	header := w.Header()
	header.Set("Content-Type", contentType)
	header.Set("Grpc-Status", grpcCodes[p.Status])
	header.Set("Grpc-Message", encodeGRPCMessage(cmp.Or(p.Detail, p.Title)))
	if p.Status == http.StatusTooManyRequests || p.Status == http.StatusServiceUnavailable {
		header.Set("Grpc-Retry-Pushback-Ms", fmt.Sprint(pushback(header, decision)))
	}
	w.WriteHeader(http.StatusOK)
}

// pushback returns the retry delay, or -1 to tell the client not to retry (gRFC A6). Clients parse it as 32 bits.
func pushback(header http.Header, decision *Decision) Millis {
	if decision != nil && decision.RetryAfter > 0 {
		return min(decision.RetryAfter, math.MaxInt32)
	}
	if seconds, err := strconv.ParseInt(header.Get("Retry-After"), 10, 32); err == nil {
		return min(Millis(seconds)*1000, math.MaxInt32)
	}
	return -1
}

func encodeGRPCMessage(text string) string {
	var encoded strings.Builder
	for _, b := range []byte(text) {
		if b < ' ' || b > '~' || b == '%' {
			fmt.Fprintf(&encoded, "%%%02X", b)
		} else {
			encoded.WriteByte(b)
		}
	}
	return encoded.String()
}
