package tidegate

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
)

var errMalformedAddress = errors.New("malformed client address")

// TrustedProxies lists the proxies whose X-Forwarded-For header is honored: IP addresses, CIDR ranges, or "unix" for
// any peer on a Unix socket. The ip attribute is then the rightmost entry that is not itself a trusted proxy.
//
// It panics if an argument is invalid, as [http.ServeMux] does for a pattern.
func TrustedProxies(proxies ...string) MiddlewareOption {
	var trusted proxySet
	for _, proxy := range proxies {
		if proxy == "unix" {
			trusted.unix = true
			continue
		}
		network, err := parseNetwork(strings.TrimSpace(proxy))
		if err != nil {
			panic(fmt.Sprintf(`tidegate: TrustedProxies: %q is not an IP address, a CIDR range or "unix"`, proxy))
		}
		trusted.networks = append(trusted.networks, network)
	}
	return func(m *middleware) { m.proxies = trusted }
}

type proxySet struct {
	networks []netip.Prefix
	unix     bool
}

func (p proxySet) contains(address netip.Addr) bool {
	return slices.ContainsFunc(p.networks, func(network netip.Prefix) bool { return network.Contains(address) })
}

// clientAddress returns the client IP, which is zero if the transport has none,
// and whether an X-Forwarded-For header was ignored.
func (p proxySet) clientAddress(r *http.Request) (address netip.Addr, ignoredHeader bool, err error) {
	var trusted bool
	address, err = parseAddress(r.RemoteAddr)
	switch network := listenerNetwork(r); {
	case err == nil:
		trusted = p.contains(address)
	case network == "unix":
		trusted = p.unix
	case network == "tcp":
		// Every TCP peer has an address, so another middleware has replaced it with unvalidated input.
		return netip.Addr{}, false, err
	}

	lines := r.Header.Values("X-Forwarded-For")
	if !trusted || len(lines) == 0 {
		return address, len(lines) > 0, nil
	}

	// Each proxy appends its peer. Everything left of the first untrusted hop is under the client's control.
	for rest := strings.Join(lines, ","); ; {
		comma := strings.LastIndexByte(rest, ',')
		address, err = parseAddress(rest[comma+1:])
		if err != nil || comma < 0 || !p.contains(address) {
			return address, false, err
		}
		rest = rest[:comma]
	}
}

// listenerNetwork returns "" for a request that did not come from a listener, as in tests and serverless adapters.
func listenerNetwork(r *http.Request) string {
	if local, ok := r.Context().Value(http.LocalAddrContextKey).(net.Addr); ok {
		return local.Network()
	}
	return ""
}

// parseAddress strips the port, brackets, zone and IPv4-mapped prefix, so that each caller has one spelling.
func parseAddress(text string) (netip.Addr, error) {
	host := strings.TrimSpace(text)
	if withPort, err := netip.ParseAddrPort(host); err == nil {
		return withPort.Addr().Unmap().WithZone(""), nil
	}
	if strings.HasPrefix(host, "[") && strings.HasSuffix(host, "]") {
		host = host[1 : len(host)-1]
	}
	address, err := netip.ParseAddr(host)
	if err != nil {
		return netip.Addr{}, fmt.Errorf("%w %.64q", errMalformedAddress, text)
	}
	return address.Unmap().WithZone(""), nil
}

func parseNetwork(text string) (netip.Prefix, error) {
	if address, err := netip.ParseAddr(text); err == nil {
		address = address.Unmap()
		return address.Prefix(address.BitLen())
	}
	network, err := netip.ParsePrefix(text)
	if err == nil && network.Addr().Is4In6() {
		// Peers are compared in their IPv4 form, which an IPv4-mapped range would never contain.
		return network.Addr().Unmap().Prefix(network.Bits() - 96)
	}
	return network, err
}
