package tidegate

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"time"
)

const (
	// dnsRefreshInterval is how often hostnames are re-resolved while the client is in use.
	dnsRefreshInterval = 5 * time.Second
	// maxAddresses caps the nodes per hostname.
	maxAddresses = 64
)

// A hostname tracks the servers behind a DNS name, so that each has its own connections and health.
type hostname struct {
	name string // empty if the URL has an IP address or a socket path

	mu         sync.Mutex
	nodes      []*node // empty unless the name has several addresses
	nextLookup time.Time
}

// currentNodes returns one node for each known address.
func (c *Client) currentNodes() (nodes []*node) {
	for _, n := range c.nodes {
		if resolved := c.resolved(n); len(resolved) > 0 {
			nodes = append(nodes, resolved...)
		} else {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

// resolved returns the nodes that replace n, if any. It never waits for DNS.
func (c *Client) resolved(n *node) []*node {
	n.host.mu.Lock()
	defer n.host.mu.Unlock()
	if n.host.name != "" && time.Now().After(n.host.nextLookup) && c.life.Err() == nil {
		n.host.nextLookup = time.Now().Add(dnsRefreshInterval)
		go func() {
			if err := c.resolve(n); err != nil && c.life.Err() == nil {
				c.warn(c.life, "could not resolve "+n.host.name, err)
			}
		}()
	}
	return n.host.nodes
}

// resolve updates the nodes behind n's hostname. If it fails, the known ones stay in use.
func (c *Client) resolve(n *node) error {
	ctx, cancel := context.WithTimeout(c.life, dnsRefreshInterval)
	defer cancel()
	found, err := c.lookup(ctx, "ip", n.host.name)
	if err != nil {
		return err
	}

	n.host.mu.Lock()
	defer n.host.mu.Unlock()
	var nodes []*node
	for _, ip := range distinctServers(found) {
		if i := slices.IndexFunc(n.host.nodes, func(known *node) bool { return known.ip == ip }); i >= 0 {
			nodes = append(nodes, n.host.nodes[i])
			continue
		}
		added, err := newNode(n.base, ip, c.tls, c.connectTimeout)
		if err != nil {
			return err
		}
		nodes = append(nodes, added)
	}
	for _, known := range n.host.nodes {
		if !slices.Contains(nodes, known) {
			known.removed.Store(true)
			known.transport.CloseIdleConnections()
		}
	}
	n.host.nodes = nodes
	return nil
}

// distinctServers returns the addresses to track. It returns nil for a single server, which is dialed by name so that
// either IP version works.
func distinctServers(ips []netip.Addr) []netip.Addr {
	for i, ip := range ips {
		ips[i] = ip.Unmap()
	}
	// The resolver lists routable addresses first. If IPv6 leads, this host may have no route for IPv4.
	if len(ips) > 0 && ips[0].Is4() {
		ips = slices.DeleteFunc(ips, netip.Addr.Is6)
	}
	slices.SortFunc(ips, netip.Addr.Compare)
	ips = slices.Compact(ips)
	if len(ips) < 2 || (len(ips) == 2 && ips[0].Is4() != ips[1].Is4()) {
		return nil
	}
	return ips[:min(len(ips), maxAddresses)]
}
