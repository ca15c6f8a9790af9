package tidegate

import (
	"crypto/tls"
	"net"
	"net/http/httptrace"
	"sync"
)

// An activeConn tracks the connection that carries a call.
type activeConn struct {
	mu        sync.Mutex
	conn      net.Conn
	stale     bool
	abandoned bool
}

// set runs before the call is written. It runs again if the transport could write nothing, and tries another connection.
func (a *activeConn) set(info httptrace.GotConnInfo) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.conn = info.Conn
	// A TLS shutdown could block behind a write to a frozen node.
	if secure, ok := a.conn.(*tls.Conn); ok {
		a.conn = secure.NetConn()
	}
	// The transport may not have noticed yet that the node has stopped. Writing would leave the call in doubt.
	a.stale = info.Reused && isClosedByPeer(a.conn)
	// An abandoned call must not arrive after its own retry.
	if a.stale || a.abandoned {
		a.conn.Close()
	}
}

// wasStale reports whether the last connection was closed before the call could be written.
func (a *activeConn) wasStale() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.stale
}

// forget prevents a later abandon, because the transport may soon give the connection to another call.
func (a *activeConn) forget() {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.abandoned {
		a.conn = nil
	}
}

// abandon half-closes the connection, so that the node skips a check that it has not started, but can still respond
// to one that it has.
func (a *activeConn) abandon() {
	a.mu.Lock()
	defer a.mu.Unlock()
	if conn, ok := a.conn.(interface{ CloseWrite() error }); ok {
		a.abandoned = true
		_ = conn.CloseWrite() // It fails only if the connection is already gone.
	}
}

// closeIfAbandoned evicts a half-closed connection from the transport's pool.
func (a *activeConn) closeIfAbandoned() {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.abandoned {
		a.conn.Close()
	}
}
