//go:build unix

package tidegate

import (
	"net"
	"syscall"
)

// isClosedByPeer peeks at an idle connection. Anything to read is its end, or a farewell such as TLS's close_notify.
func isClosedByPeer(conn net.Conn) bool {
	socket, ok := conn.(syscall.Conn)
	if !ok {
		return false
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return true
	}
	var peeked error
	// raw.Read would wait for the transport's own read. The socket is non-blocking.
	err = raw.Control(func(fd uintptr) { _, _, peeked = syscall.Recvfrom(int(fd), make([]byte, 1), syscall.MSG_PEEK) })
	return err != nil || peeked != syscall.EAGAIN && peeked != syscall.EINTR
}
