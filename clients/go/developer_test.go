package tidegate

import (
	"archive/zip"
	"bytes"
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"
)

func TestURLsComeFromTheEnvironment(t *testing.T) {
	t.Setenv("TIDEGATE_URL", " , ")
	if _, err := New(nil); err == nil || !strings.Contains(err.Error(), "TIDEGATE_URL") {
		t.Error(err)
	}
	t.Setenv("TIDEGATE_URL", dead+", unix:/run/a b,")
	nodes := must(New(nil)).nodes
	equal(t, "nodes", []any{len(nodes), nodes[0].name, nodes[1].name}, []any{2, dead, "unix:/run/a b"})
	equal(t, "explicit", len(must(New([]string{dead})).nodes), 1)
}

func TestActiveSpanAndRequestIDReachTheNode(t *testing.T) {
	const active, inbound = "00-0af7651916cd43dd8448eb211c80319c-1111111111111111-01", "00-0af7651916cd43dd8448eb211c80319c-2222222222222222-01"
	type spanKey struct{}
	received := make(chan []string, 1)
	c := connect(t, startFake(t, func(w http.ResponseWriter, r *http.Request, body string) {
		received <- []string{r.Header.Get("Traceparent"), r.Header.Get("X-Request-ID")}
		admit(w, r, body)
	}).url, WithTraceparent(func(ctx context.Context) string {
		span, _ := ctx.Value(spanKey{}).(string)
		return span
	}))
	for _, example := range [][4]string{{active, "r-1", active, "r-1"}, {"", "a\nb", inbound, ""}, {"\n", strings.Repeat("a", 129), inbound, ""}} {
		r := httptest.NewRequest("GET", "/", nil).WithContext(context.WithValue(background, spanKey{}, example[0]))
		r.Header.Set("Traceparent", inbound)
		r.Header.Set("X-Request-ID", example[1])
		c.Middleware()(http.NotFoundHandler()).ServeHTTP(httptest.NewRecorder(), r)
		equal(t, "headers", <-received, example[2:])
	}
	must(c.Reserve(context.WithValue(background, spanKey{}, active), Request{RequestID: "r-2"})).Settle()
	equal(t, "reservation", <-received, []string{active, "r-2"})

	gather(c, []context.Context{background, background}, []Request{{RequestID: "a"}, {RequestID: "b"}})
	equal(t, "coalesced", <-received, []string{"", ""})
}

func TestFake(t *testing.T) {
	f := NewFake()
	request := Request{Attributes: Attributes{"user": "a"}, Costs: Costs{"tokens": 5}, IdempotencyKey: "k"}
	equal(t, "default", outcome(f.Client, request), Admitted)
	must(f.Reserve(background, request)).Settle()
	must(f.Batch(background, []Request{user("b")}))
	must(f.Usage(background, nil))
	must(f.Report(background, request))
	must(0, f.Reset(background, nil, "minute", ""))
	equal(t, "checks", []any{f.Checks(), f.Checks()[0].IdempotencyKey}, []any{[]Request{request, request, user("b")}, "k"})

	f.Deny("minute", 1500*time.Millisecond)
	equal(t, "detail", must(f.Check(background, request)).Problem().Detail, `The limit "minute" is used up. Try again in 2 seconds.`)
	f.Deny("minute", 0)
	_, err := f.Acquire(background, request)
	equal(t, "blocked", errors.Is(err, ErrDenied), true)

	f.Unavailable()
	equal(t, "fails open", must(f.Check(background, request)).hasFailedOpen(), true)
	_, err = f.Reserve(background, request)
	equal(t, "fails closed", errors.Is(err, ErrUnavailable), true)
	equal(t, "nothing to deliver", f.backlog.isEmpty(), true)
}

// TestGuide runs each of the guide's install commands in a new module outside the checkout, and then its test of a 429.
func TestGuide(t *testing.T) {
	guide, root := string(must(os.ReadFile("README.md"))), t.TempDir()
	write := func(path string, content []byte) {
		path = filepath.Join(root, path)
		must(0, os.MkdirAll(filepath.Dir(path), 0o700))
		must(0, os.WriteFile(path, content, 0o600))
	}
	run := func(directory, script string) string {
		command := exec.Command("sh", "-ec", script)
		command.Dir = filepath.Join(root, directory)
		// Both the module proxy and the git host are local directories.
		command.Env = append(os.Environ(), "GOPROXY=file://"+root+"/proxy", "GOMODCACHE="+root+"/cache", "GOWORK=off",
			"GOFLAGS=-modcacherw", "GOTOOLCHAIN=local", "GOSUMDB=off", "GOPRIVATE=", "GONOPROXY=",
			"GIT_CONFIG_GLOBAL="+root+"/gitconfig")
		output, err := command.CombinedOutput()
		if err != nil {
			t.Fatalf("%s: %v\n%s", script, err, output)
		}
		return string(output)
	}

	module := strings.Fields(string(must(os.ReadFile("go.mod"))))[1]
	var archive bytes.Buffer
	files := zip.NewWriter(&archive)
	for _, name := range append(must(filepath.Glob("*.go")), "go.mod") {
		write("tidegate.git/clients/go/"+name, must(os.ReadFile(name)))
		must(must(files.Create(module + "@v0.1.0/" + name)).Write(must(os.ReadFile(name))))
	}
	must(0, files.Close())
	for name, content := range map[string][]byte{
		"list": []byte("v0.1.0\n"), "v0.1.0.info": []byte(`{"Version":"v0.1.0"}`),
		"v0.1.0.mod": must(os.ReadFile("go.mod")), "v0.1.0.zip": archive.Bytes(),
	} {
		write("proxy/"+module+"/@v/"+name, content)
	}
	repository := `[url "file://` + root + `/tidegate.git"]` + "\ninsteadOf = https://git.example.com/you/tidegate.git\ninsteadOf = https://git.example.com/you/tidegate\n"
	onlyFiles := "[protocol]\nallow = never\n[protocol \"file\"]\nallow = always\n"
	write("gitconfig", []byte(repository+onlyFiles+"[user]\nname = test\nemail = test@example.com\n"))
	run("tidegate.git", "git init -q -b main; git add .; git commit -qm client")

	test := regexp.MustCompile("(?s)```go\n(func Test.*?)```").FindStringSubmatch(guide)[1]
	commands := regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(guide, -1)
	equal(t, "install commands", len(commands), 3)
	for _, command := range commands {
		must(0, os.RemoveAll(filepath.Join(root, "app")))
		write("app/app_test.go", []byte(`package app; import ("net/http"; "net/http/httptest"; "testing"; "time"; "`+module+"\")\n"+test))
		install := strings.ReplaceAll(command[1], "/path/to/tidegate", root+"/tidegate.git")
		output := run("app", "go mod init app\n"+install+"go test -v .")
		equal(t, output, strings.Contains(output, "--- PASS: TestTooManyRequests"), true)
	}
}
