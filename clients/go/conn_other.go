//go:build !unix

package tidegate

import "net"

// isClosedByPeer cannot peek here, and leaves closed connections to the transport, which notices them a moment later.
func isClosedByPeer(net.Conn) bool { return false }
