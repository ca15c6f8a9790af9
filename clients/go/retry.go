package tidegate

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"strconv"
)

// A checkID lets a node recognize the retry of a check that it has already billed.
type checkID struct {
	request uint64 // identifies the HTTP request of the first attempt; 0 means none
	line    int    // the check's index in that request
	sent    bool   // whether an attempt may have reached a node, which makes the next one a retry
}

// newCheckID is unpredictable, because the runtime's generator is ChaCha8 with a seed from the operating system.
func newCheckID() checkID { return checkID{request: max(rand.Uint64(), 1)} }

func (id checkID) addTo(header http.Header) {
	if id.request == 0 {
		return
	}
	header.Set("Tidegate-Check-Id", fmt.Sprintf("%016x", id.request))
	if id.sent {
		header.Set("Tidegate-Retry", strconv.Itoa(id.line))
	}
}
