package tidegate

import (
	"bufio"
	"io"
	"net"
	"net/http"
)

// A forwardingWriter has the optional methods of net/http's writer for HTTP/1, which frameworks assert without checking.
type forwardingWriter struct {
	http.ResponseWriter
}

func (w *forwardingWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func (w *forwardingWriter) Flush() { _ = w.FlushError() }

func (w *forwardingWriter) FlushError() error {
	return http.NewResponseController(w.ResponseWriter).Flush()
}

func (w *forwardingWriter) ReadFrom(r io.Reader) (int64, error) { return io.Copy(w.ResponseWriter, r) }

func (w *forwardingWriter) CloseNotify() <-chan bool {
	if notifier, ok := w.ResponseWriter.(http.CloseNotifier); ok {
		return notifier.CloseNotify()
	}
	return nil
}

func (w *forwardingWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	return http.NewResponseController(w.ResponseWriter).Hijack()
}
