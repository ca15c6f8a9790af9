package tidegate

import (
	"context"
	"net/http"
	"regexp"
	"strings"
)

// These keep an end user's header from making a call fail, and so fail open.
var (
	validTraceparent = regexp.MustCompile(`^00-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}$`)
	validRequestID   = regexp.MustCompile(`^[\w.:=+/#@-]+$`)
)

const maxRequestIDBytes = 128

// A trace ties the node's span to the application's request. Each field is valid or empty.
type trace struct{ parent, requestID string }

func (c *Client) traceOf(ctx context.Context, request Request) (t trace) {
	if c.activeSpan != nil {
		t.parent = validTraceparent.FindString(c.activeSpan(ctx))
	}
	if t.parent == "" {
		t.parent = validTraceparent.FindString(request.Traceparent)
	}
	if len(request.RequestID) <= maxRequestIDBytes {
		t.requestID = validRequestID.FindString(request.RequestID)
	}
	return t
}

// isSampled reports whether the trace is being recorded, which is the lowest bit of its flags.
func (t trace) isSampled() bool {
	return t.parent != "" && strings.IndexByte("13579bdf", t.parent[len(t.parent)-1]) >= 0
}

func (t trace) addTo(header http.Header) {
	if t.parent != "" {
		header.Set("Traceparent", t.parent)
	}
	if t.requestID != "" {
		header.Set("X-Request-Id", t.requestID)
	}
}
