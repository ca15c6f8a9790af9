package tidegate

import (
	"bufio"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
)

// A link relays requests to a node. Its state is "up", "down" or "loses", as in cases.json.
type link struct {
	url, node string

	mu       sync.Mutex
	state    string
	listener net.Listener
	conns    map[net.Conn]bool
	// anchor is a connection to the link that stays open, so that no other test is given its port while it is down.
	anchor [2]net.Conn
}

func startLink(t *testing.T, node string) *link {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	l := &link{url: "http://" + listener.Addr().String(), node: node, state: "up", listener: listener, conns: map[net.Conn]bool{}}
	l.anchor = [2]net.Conn{must(net.Dial("tcp", listener.Addr().String())), must(listener.Accept())}
	go l.accept(listener)
	t.Cleanup(func() {
		l.set("down")
		l.anchor[0].Close()
		l.anchor[1].Close()
	})
	return l
}

func (l *link) set(state string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if state == "down" {
		l.listener.Close()
		for conn := range l.conns {
			conn.Close()
		}
	} else if l.state == "down" {
		l.listener = must(net.Listen("tcp", strings.TrimPrefix(l.url, "http://")))
		go l.accept(l.listener)
	}
	l.state = state
}

func (l *link) is(state string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state == state
}

func (l *link) accept(listener net.Listener) {
	for {
		conn, err := listener.Accept()
		if err != nil {
			return
		}
		l.mu.Lock()
		l.conns[conn] = true
		l.mu.Unlock()
		go l.relay(conn)
	}
}

func (l *link) relay(conn net.Conn) {
	defer conn.Close()
	upstream, err := net.Dial("tcp", strings.TrimPrefix(l.node, "http://"))
	if err != nil {
		return
	}
	defer upstream.Close()
	for requests, responses := bufio.NewReader(conn), bufio.NewReader(upstream); !l.is("down"); {
		request, err := http.ReadRequest(requests)
		if err != nil || request.Write(upstream) != nil {
			return
		}
		loses := l.is("loses")
		response, err := http.ReadResponse(responses, request)
		if err != nil {
			return
		}
		// Probes pass, or the client would stop sending the requests whose responses are to be lost.
		if loses && request.URL.Path != "/healthz" {
			return
		}
		response.Write(conn)
	}
}
