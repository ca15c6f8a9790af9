package tidegate

import (
	"context"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"testing"
	"time"
)

func TestOneDeadAddressDoesNotFailOpen(t *testing.T) {
	// localhost leads to the dead address, as it would if DNS listed that one first.
	frozen := must(net.Listen("tcp", "127.0.0.1:0"))
	defer frozen.Close()
	port := must(url.Parse("//" + frozen.Addr().String())).Port()
	healthy := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		writeDenial(w, "limit", 1)
	})}
	go healthy.Serve(must(net.Listen("tcp", "127.0.0.2:"+port)))
	defer healthy.Close()

	for _, failure := range []string{"frozen", "refused"} {
		c := connect(t, "http://localhost:"+port, WithTimeout(300*time.Millisecond))
		c.lookup = func(context.Context, string, string) ([]netip.Addr, error) {
			return []netip.Addr{netip.MustParseAddr("127.0.0.1"), netip.MustParseAddr("127.0.0.2")}, nil
		}
		if failure == "refused" {
			frozen.Close()
			// A refusal can be faster than the lookup, and the dialer does not see our DNS records.
			eventually(t, "the lookup", func() bool { return len(c.currentNodes()) == 2 })
		}
		for range 6 {
			equal(t, failure, must(c.Check(background, Request{})).Outcome, Denied)
		}
		equal(t, "up", c.currentNodes()[0].isUp(), false)
	}
}

func TestDualStackNameKeepsPreferredIPv6Addresses(t *testing.T) {
	a4, b4 := netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("192.0.2.2")
	a6, b6 := netip.MustParseAddr("2001:db8::1"), netip.MustParseAddr("2001:db8::2")
	equal(t, "IPv6 first", len(distinctServers([]netip.Addr{a6, b6, a4, b4})), 4)
	equal(t, "IPv4 first", len(distinctServers([]netip.Addr{a4, b4, a6, b6})), 2)
	equal(t, "one server", len(distinctServers([]netip.Addr{a6, a4})), 0)
}
