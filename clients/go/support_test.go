package tidegate

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

const (
	token      = "0123456789abcdef0123456789abcdef"
	checkToken = "check-token-for-the-go-client-tests"
	// dead is a port that the system never assigns, so no other test can listen there.
	dead     = "http://127.0.0.1:1"
	admitted = `{"allowed":true,"limits":[]}`
	reserved = `{"allowed":true,"limits":[],"reservation":"first"}`
	settled  = `{"allowed":true,"limits":[],"settled":true}`
)

var background = context.Background()

// TestMain also verifies that closed clients leave no goroutine behind.
func TestMain(m *testing.M) {
	slog.SetDefault(slog.New(slog.NewTextHandler(io.Discard, nil)))
	before := runtime.NumGoroutine()
	m.Run()
	for began := time.Now(); runtime.NumGoroutine() > before; time.Sleep(10 * time.Millisecond) {
		if time.Since(began) > 20*time.Second {
			stacks := make([]byte, 1<<20)
			panic("goroutines are left:\n" + string(stacks[:runtime.Stack(stacks, true)]))
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// equal compares two values as JSON.
func equal(t *testing.T, what string, got, want any) {
	t.Helper()
	var a, b any
	json.Unmarshal(must(json.Marshal(got)), &a)
	json.Unmarshal(must(json.Marshal(want)), &b)
	if !reflect.DeepEqual(a, b) {
		t.Errorf("%s: got %v, want %v", what, a, b)
	}
}

// connect creates a client with long timeouts from comma-separated URLs.
func connect(t *testing.T, urls string, options ...Option) *Client {
	c := must(New(strings.Split(urls, ","), append([]Option{WithTimeout(time.Minute), WithConnectTimeout(time.Minute)}, options...)...))
	c.closeTimeout = 0 // Otherwise each test with a dead node would wait for it.
	t.Cleanup(c.Close)
	return c
}

// A fake is a stub node that records each request as "PATH BODY".
type fake struct {
	url      string
	mu       sync.Mutex
	requests []string

	frozen    atomic.Bool // holds all responses, including those to probes
	unhealthy atomic.Bool // fails probes
	probes    atomic.Int32
}

func startFake(t *testing.T, play func(w http.ResponseWriter, r *http.Request, body string)) *fake {
	f := &fake{}
	// A half-close cancels the request's context, but a real node still responds.
	running, stop := context.WithCancel(background)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		isProbe := r.URL.Path == "/healthz"
		if isProbe {
			f.probes.Add(1)
		} else {
			f.mu.Lock()
			f.requests = append(f.requests, r.URL.Path+" "+string(body))
			f.mu.Unlock()
		}
		for f.frozen.Load() {
			if sleep(running, 10*time.Millisecond) != nil {
				return
			}
		}
		if !isProbe {
			play(w, r, string(body))
		} else if f.unhealthy.Load() {
			w.WriteHeader(http.StatusBadGateway)
		}
	}))
	t.Cleanup(server.Close)
	t.Cleanup(stop)
	f.url = server.URL
	return f
}

func (f *fake) received() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return append([]string{}, f.requests...)
}

// admit allows every check, including coalesced ones.
func admit(w http.ResponseWriter, r *http.Request, body string) {
	if r.URL.Path == "/v1/check/lines" {
		io.WriteString(w, strings.Repeat("200\t"+admitted+"\n", strings.Count(body, "\n")+1))
	} else {
		io.WriteString(w, admitted)
	}
}

func writeDenial(w http.ResponseWriter, reason string, retryAfter int) {
	w.WriteHeader(http.StatusTooManyRequests)
	fmt.Fprintf(w, `{"allowed":false,"limits":[],"reason":%q,"retry_after_ms":%d}`, reason, retryAfter)
}

// checkAll makes all checks at the same moment.
func checkAll(c *Client, requests []Request) []Result {
	results := make([]Result, len(requests))
	var wg sync.WaitGroup
	for i, request := range requests {
		wg.Add(1)
		go func() {
			defer wg.Done()
			results[i] = must(c.Check(background, request))
		}()
	}
	wg.Wait()
	return results
}

// startNode runs a real node with the policies of cases.toml, and returns its URL. Settings are added to [listen].
func startNode(t *testing.T, listen ...string) string {
	directory := t.TempDir()
	config := fmt.Sprintf("policies = %q\n[listen]\nhttp = '127.0.0.1:0'\nadmin = '127.0.0.1:0'\ndeadline = '10s'\ntoken_file = %q\n",
		must(filepath.Abs("../cases.toml")), filepath.Join(directory, "token"))
	config += strings.Join(listen, "\n")
	for name, text := range map[string]string{"node.toml": config, "token": token, "check-token": checkToken} {
		must(0, os.WriteFile(filepath.Join(directory, name), []byte(text), 0o600))
	}
	program := cmp.Or(os.Getenv("TIDEGATE"), "../../target/debug/tidegate")
	node := exec.Command(program, "serve", "--config", filepath.Join(directory, "node.toml"), "--log-format", "json")
	node.Env = append(os.Environ(), "RUST_LOG=info")
	log := must(node.StderrPipe())
	if err := node.Start(); err != nil {
		t.Fatalf("set TIDEGATE to the node's program: %v", err)
	}
	t.Cleanup(func() {
		node.Process.Kill()
		node.Wait()
	})
	for lines := bufio.NewScanner(log); lines.Scan(); t.Log(lines.Text()) {
		var event struct{ HTTP string }
		if strings.Contains(lines.Text(), "checks are accepted") && json.Unmarshal(lines.Bytes(), &event) == nil {
			go io.Copy(io.Discard, log)
			return "http://" + event.HTTP
		}
	}
	t.Fatal("the node did not start")
	return ""
}

func eventually(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for began := time.Now(); !condition(); time.Sleep(5 * time.Millisecond) {
		if time.Since(began) > 20*time.Second {
			t.Fatalf("timed out waiting for %s", what)
		}
	}
}

// A logRecorder captures a client's log.
type logRecorder struct {
	mu   sync.Mutex
	text string
}

func (l *logRecorder) option() Option { return WithLogger(slog.New(slog.NewTextHandler(l, nil))) }

func (l *logRecorder) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.text += string(line)
	return len(line), nil
}

func (l *logRecorder) count(phrase string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Count(l.text, phrase)
}
