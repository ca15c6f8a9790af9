package tidegate

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"
)

// routeOf normalizes a request's path, so that an alternative encoding cannot bypass a policy. It merges slashes,
// strips a trailing slash, and percent-encodes the same characters as a node does for gateways.
//
// It returns false for dot segments, which are ambiguous: a router sees /a/../b as under /a, but a proxy sees /b.
func routeOf(r *http.Request) (string, bool) {
	// http.StripPrefix removes the mount point from r.URL.
	whole, err := url.ParseRequestURI(r.RequestURI)
	if err != nil {
		whole = r.URL
	}
	path := whole.EscapedPath()
	if path == "*" {
		return path, true
	}
	route := make([]byte, 0, len(path))
	for _, segment := range strings.FieldsFunc(path, func(r rune) bool { return r == '/' }) {
		segment, err := url.PathUnescape(segment)
		if err != nil || segment == "." || segment == ".." {
			return "", false
		}
		route = append(route, '/')
		for _, b := range []byte(segment) {
			if isPlain(b) {
				route = append(route, b)
			} else {
				route = fmt.Appendf(route, "%%%02X", b)
			}
		}
	}
	if len(route) == 0 {
		route = append(route, '/')
	}
	return string(route), true
}

// isPlain reports whether a segment may contain b unencoded (pchar in RFC 3986).
func isPlain(b byte) bool {
	isAlphanumeric := 'a' <= b && b <= 'z' || 'A' <= b && b <= 'Z' || '0' <= b && b <= '9'
	return isAlphanumeric || strings.IndexByte("-._~!$&'()*+,;=:@", b) >= 0
}
