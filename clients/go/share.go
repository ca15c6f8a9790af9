package tidegate

import (
	"bytes"
	"context"
	"net/http"
	"runtime"
	"strconv"
	"strings"
)

const maxLines = 32

// A group is a set of checks coalesced into one HTTP request.
type group struct {
	lines [][]byte
	size  int
	id    checkID // of the first line
	done  chan struct{}
	// Once done is closed, there is either one response per line or a single result for the whole group.
	responses []rawResponse
	result    Result
}

// coalesce sends a check together with concurrent checks from other goroutines.
func (c *Client) coalesce(ctx context.Context, check call) Result {
	if err := ctx.Err(); err != nil {
		return Result{Err: err}
	}
	// An HTTP request can belong to only one trace, and is a retry either as a whole or not at all.
	if check.trace.isSampled() || check.id.sent {
		return c.decide(ctx, check)
	}
	c.mu.Lock()
	g := c.gathering
	if g == nil || len(g.lines) == maxLines || g.size+len(check.body)+1 > maxBodyBytes {
		g = &group{done: make(chan struct{})}
		c.gathering = g
		// The group has its own goroutine, so that each caller can cancel without disturbing the others.
		go c.sendGroup(g, check)
	}
	line := len(g.lines)
	g.lines, g.size = append(g.lines, check.body), g.size+len(check.body)+1
	c.mu.Unlock()

	select {
	case <-ctx.Done():
		go c.abandonLine(g, line)
		return Result{Err: ctx.Err()}
	case <-g.done:
	}
	if len(g.lines) == 1 {
		return g.result
	}
	id := g.id
	id.line = line
	if g.responses == nil {
		return Result{Err: g.result.Err, id: id}
	}
	a := g.responses[line]
	if a.status == http.StatusTooEarly {
		return c.decide(ctx, check) // It has to wait for units, and was not charged.
	}
	if result, ok := readResult(a); ok {
		return result
	}
	a.header.Set("Content-Type", problemType) // Lines leave out this header.
	return Result{Err: a.failure(), id: id}
}

// abandonLine frees any slots that the group's request takes for a caller that has stopped waiting.
func (c *Client) abandonLine(g *group, line int) {
	<-g.done
	if g.responses == nil {
		c.releaseSlots(g.result)
	} else {
		c.releaseAbandoned(g.responses[line])
	}
}

func (c *Client) sendGroup(g *group, first call) {
	defer close(g.done)
	// Yield so that runnable goroutines can add their checks. This returns immediately if there are none.
	runtime.Gosched()
	c.mu.Lock()
	if c.gathering == g {
		c.gathering = nil
	}
	c.mu.Unlock()

	if len(g.lines) == 1 {
		g.result = c.decide(context.Background(), first)
		return
	}
	g.id = newCheckID()
	g.id.sent, g.result.Err = c.send(context.Background(), call{
		id:     g.id,
		path:   "/v1/check/lines",
		body:   bytes.Join(g.lines, []byte("\n")),
		checks: len(g.lines),
		abandoned: func(a rawResponse) {
			for _, line := range splitLines(a, len(g.lines)) {
				c.releaseAbandoned(line)
			}
		},
		read: func(a rawResponse) bool {
			g.responses = splitLines(a, len(g.lines))
			return g.responses != nil
		},
	})
}

// splitLines splits a coalesced response, returning nil unless it has count valid lines. Each line contains a status,
// headers and a body, separated by tabs.
func splitLines(whole rawResponse, count int) []rawResponse {
	lines := strings.Split(strings.TrimSuffix(string(whole.body), "\n"), "\n")
	if whole.status != http.StatusOK || len(lines) != count {
		return nil
	}
	responses := make([]rawResponse, count)
	for i, line := range lines {
		fields := strings.Split(line, "\t")
		status, err := strconv.Atoi(fields[0])
		if err != nil || len(fields) < 2 {
			return nil
		}
		last := len(fields) - 1
		responses[i] = rawResponse{status, http.Header{}, []byte(fields[last]), whole.node}
		for _, field := range fields[1:last] {
			name, value, _ := strings.Cut(field, ": ")
			responses[i].header.Add(name, value)
		}
	}
	return responses
}
