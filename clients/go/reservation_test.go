package tidegate

import (
	"io"
	"net/http"
	"runtime"
	"testing"
	"time"
)

func TestLeakedReservationStopsRenewing(t *testing.T) {
	var log logRecorder
	node := startFake(t, grant)
	reservation := must(connect(t, node.url, log.option()).Reserve(background, Request{}, TTL(30*time.Millisecond)))
	node.await(t, `/v1/settle {"actual":0,"costs":{},"final":false,"reservation":"first"}`)
	runtime.KeepAlive(reservation)

	eventually(t, "the warning", func() bool {
		runtime.GC()
		return log.count("leaked") == 1
	})
	before := len(node.received())
	time.Sleep(100 * time.Millisecond)
	if renewals := len(node.received()) - before; renewals > 1 { // One may have been in flight.
		t.Errorf("%d renewals after collection", renewals)
	}
}

func TestLateReservationIsCancelled(t *testing.T) {
	t.Parallel()
	for _, mode := range []OnFailure{FailOpen, FailClosed} {
		node := startFake(t, grant)
		node.frozen.Store(true)
		c := connect(t, node.url, WithTimeout(time.Second))
		c.Reserve(background, Request{Costs: Costs{"tokens": 9}, OnFailure: mode})
		node.frozen.Store(false)
		node.await(t, refundRequest)
	}
}

func TestRetriedReservationCancelsBothLateAttempts(t *testing.T) {
	t.Parallel()
	node := startFake(t, grant)
	node.frozen.Store(true)
	c := connect(t, node.url+","+node.url, WithTimeout(time.Second))
	c.Reserve(background, Request{Costs: Costs{"tokens": 9}})
	node.frozen.Store(false)
	eventually(t, "both attempts to end", func() bool { return len(node.received()) == 4 })
	equal(t, "requests", node.received()[2:], []string{refundRequest, refundRequest})
}

func TestSlotGrantedAfterLongStallIsReleased(t *testing.T) {
	t.Parallel()
	node := startFake(t, grant)
	node.frozen.Store(true)
	connect(t, node.url, WithTimeout(time.Second)).Check(background, Request{})
	time.Sleep(2 * time.Second)
	node.frozen.Store(false)
	node.await(t, refundRequest)
}

func TestReleaseDoesNotRefundReservation(t *testing.T) {
	node := startFake(t, grant)
	reservation := must(connect(t, node.url).Reserve(background, Request{}, RefundOnExpiry()))
	defer reservation.Settle()
	reservation.Result.Release()
	equal(t, "requests", node.received(), []string{`/v1/reserve {"attributes":{},"ttl_ms":300000,"on_expiry":"refund"}`})
}

func TestReservationRenewsWithinSlotWindowAndHasNoRoomOnceExpired(t *testing.T) {
	t.Parallel()
	node := startFake(t, func(w http.ResponseWriter, r *http.Request, _ string) {
		if r.URL.Path == "/v1/reserve" {
			io.WriteString(w, `{"allowed":true,"limits":[{"algorithm":"concurrency","window_ms":90}],"reservation":"first"}`)
			return
		}
		w.Header().Set("Content-Type", problemType)
		w.WriteHeader(http.StatusNotFound)
		io.WriteString(w, `{"detail":"expired"}`)
	})
	reservation := must(connect(t, node.url).Reserve(background, Request{}))
	defer reservation.Settle()
	eventually(t, "a renewal", func() bool { return len(node.received()) > 1 })
	eventually(t, "no room", func() bool { return !must(reservation.Use(background, 1)) })
}
