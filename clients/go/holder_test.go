package kvdb_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	kvdb "kvdb.invalid/kvdb.git/clients/go"
)

// member is a mock fleet member. Its response to a write has its own id as the dot, and names holder.
type member struct {
	id, holder, process string
	// named is the process that the last write named.
	named                               string
	unready, silent, dead, refusesWrite bool
	searches                            atomic.Int32
}

func (m *member) ServeHTTP(response http.ResponseWriter, request *http.Request) {
	response.Header().Set("kvdb-served-by", m.id)
	if request.Method != http.MethodGet {
		m.named = request.Header.Get("kvdb-process")
		response.Header().Set("kvdb-process", m.process)
	}
	switch {
	case request.URL.Path == "/readyz":
		if m.searches.Add(1); m.silent {
			<-request.Context().Done()
		} else if m.unready {
			response.WriteHeader(http.StatusServiceUnavailable)
		}
	case m.refusesWrite:
		// Only the first, so that a return to this member shows.
		m.refusesWrite = false
		response.WriteHeader(http.StatusBadGateway)
	case request.Method == http.MethodPost:
		fmt.Fprintf(response, `{"results": [{"written": {"dot": %q, "served_by": %q}}]}`, m.id, m.holder)
	default:
		response.Header().Set("kvdb-served-by", m.holder)
		fmt.Fprintf(response, `{"op": "put", "dot": %q}`, m.id)
	}
}

func fleet(t *testing.T, members ...*member) *kvdb.Client {
	var urls []string
	for _, member := range members {
		server := httptest.NewServer(member)
		if t.Cleanup(server.Close); member.dead {
			server.Close()
		}
		urls = append(urls, server.URL)
	}
	db := must(kvdb.New(kvdb.Config{Servers: urls, NoRetry: true}))
	t.Cleanup(db.Close)
	return db
}

func waitUntil(t *testing.T, condition func() bool) {
	t.Helper()
	for giveUp := time.Now().Add(time.Minute); !condition(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(giveUp) {
			t.Fatal("the condition is still false after a minute")
		}
	}
}

func noGoroutineIn(function string) func() bool {
	return func() bool {
		stacks := make([]byte, 1<<20)
		return !strings.Contains(string(stacks[:runtime.Stack(stacks, true)]), function)
	}
}

// writeAndSearch returns the member that got a write, once the search that the write began has ended.
func writeAndSearch(t *testing.T, db *kvdb.Client) string {
	dot := must(db.Put(ctx, "/k", nil)).Dot
	waitUntil(t, noGoroutineIn("(*Client).observe"))
	return string(dot)
}

func TestWritesMoveToTheNamedHolder(t *testing.T) {
	for _, write := range []func(*kvdb.Client) kvdb.Result{
		func(db *kvdb.Client) kvdb.Result { return must(db.Put(ctx, "/k", nil)) },
		func(db *kvdb.Client) kvdb.Result {
			return must(db.WriteMany(ctx, []kvdb.Op{kvdb.PutOp("/k", nil)}))[0].Result
		},
	} {
		db := fleet(t, &member{id: "a", holder: "c"}, &member{id: "b", silent: true}, &member{id: "c", holder: "c"})
		waitUntil(t, func() bool { return write(db).Dot == "c" })
	}
}

func TestSearchesAreFiveSecondsApartAlthoughTheHolderVaries(t *testing.T) {
	third, began := &member{id: "c"}, time.Now()
	db := fleet(t, &member{id: "a", holder: "b"}, &member{id: "b", holder: "a"}, third)
	for range 10 {
		writeAndSearch(t, db)
	}
	if got := third.searches.Load(); got < 1 || got > 1+int32(time.Since(began)/(5*time.Second)) {
		t.Errorf("%d searches in %v", got, time.Since(began))
	}
}

func TestNoSearchWithoutAnotherServerOrHolder(t *testing.T) {
	single, other := &member{id: "a", holder: "b"}, &member{id: "b"}
	writeAndSearch(t, fleet(t, single))
	writeAndSearch(t, fleet(t, &member{id: "a", holder: "a"}, other))
	if single.searches.Load() != 0 || other.searches.Load() != 0 {
		t.Error("the client searched")
	}
}

func TestWriteWithAPreconditionStartsNoSearch(t *testing.T) {
	first := &member{id: "a", holder: "b"}
	must(fleet(t, first, &member{id: "b"}).Put(ctx, "/k", nil, kvdb.IfAbsent()))
	if waitUntil(t, noGoroutineIn("(*Client).observe")); first.searches.Load() != 0 {
		t.Error("the client searched")
	}
}

func TestClientStaysIfItCannotUseTheHolder(t *testing.T) {
	for name, other := range map[string]*member{
		"unlisted":    {id: "c"},
		"unready":     {id: "b", unready: true},
		"unreachable": {id: "b", dead: true},
		"silent":      {id: "b", silent: true},
	} {
		first := &member{id: "a", holder: "b"}
		db := fleet(t, first, other)
		if got := writeAndSearch(t, db) + writeAndSearch(t, db); got != "aa" || first.searches.Load() == 0 {
			t.Errorf("%s: wrote to %s, after %d searches", name, got, first.searches.Load())
		}
	}
}

func TestClientDoesNotReturnToAHolderThatHasJustFailed(t *testing.T) {
	db := fleet(t, &member{id: "a", holder: "a", refusesWrite: true}, &member{id: "b", holder: "a"})
	if got := writeAndSearch(t, db) + writeAndSearch(t, db); got != "bb" {
		t.Errorf("wrote to %s", got)
	}
}

func TestCloseDuringASearchLeavesNoGoroutine(t *testing.T) {
	holder := &member{id: "b", silent: true}
	db := fleet(t, &member{id: "a", holder: "b"}, holder)
	must(db.Put(ctx, "/k", nil))
	waitUntil(t, func() bool { return holder.searches.Load() > 0 })
	db.Close()
	waitUntil(t, noGoroutineIn("clients/go.(*"))
	waitUntil(t, noGoroutineIn("persistConn"))
}

func TestAllAttemptsOfAWriteNameOneSteadyProcess(t *testing.T) {
	first := &member{id: "a", process: "a1"}
	second := &member{id: "b", process: "b1"}
	db := fleet(t, first, second)
	put := func(at *member, want string, options ...kvdb.Option) {
		t.Helper()
		if must(db.Put(ctx, "/k", nil, options...)); at.named != want {
			t.Fatalf("the put named %q, want %q", at.named, want)
		}
	}
	put(first, "")
	put(first, "a1")
	put(first, "none", kvdb.Request(strings.Repeat("ab", 16)))
	first.refusesWrite = true
	put(second, "a1")
	second.process = "b2"
	if must(db.WriteMany(ctx, []kvdb.Op{kvdb.PutOp("/k", nil)})); second.named != "b1" {
		t.Fatalf("the page named %q", second.named)
	}
	for range 100 {
		put(second, "")
	}
	put(second, "b2")
}
